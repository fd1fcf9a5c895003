// npm install; node --test
import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { createWalletClient, http, parseEther, publicActions } from "viem";
import { privateKeyToAccount } from "viem/accounts";
import { startChain } from "./chain.mjs";

let chain, client;

before(async () => {
  chain = await startChain();
  const account = privateKeyToAccount(chain.accounts[0].private_key);
  client = createWalletClient({ chain: chain.chain, transport: http(), account }).extend(publicActions);
});
after(() => chain?.stop());

async function transfer() {
  const hash = await client.sendTransaction({ to: chain.accounts[1].address, value: parseEther("1") });
  return client.waitForTransactionReceipt({ hash });
}

test("a receipt survives a leader failover", async () => {
  const first = await transfer();
  await chain.killLeader();
  assert.equal((await transfer()).status, "success");
  const again = await client.getTransactionReceipt({ hash: first.transactionHash });
  assert.deepEqual([again.blockNumber, again.transactionIndex], [first.blockNumber, first.transactionIndex]);
});
