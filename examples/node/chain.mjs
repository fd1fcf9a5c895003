// A Flashblocks chain for a test suite in Node.js: started once, on free ports, with a way to kill the leader.
import { execFile, spawn } from "node:child_process";
import { promisify } from "node:util";

const flashblocks = process.env.FLASHBLOCKS ?? "flashblocks"; // path to the CLI, e.g. .venv/bin/flashblocks
const run = promisify(execFile);

/** Start a chain with the given `flashblocks up` options. It runs until `stop()` or until this process exits. */
export async function startChain(options = ["--groups", "3", "--dev", "--no-page"]) {
  const name = `node-${process.pid}`;
  const up = spawn(flashblocks, ["up", "--name", name, "--json", ...options], { stdio: ["ignore", "pipe", "ignore"] });
  let text = "";
  for await (const part of up.stdout.setEncoding("utf8").iterator({ destroyOnReturn: false })) {
    text += part;
    if (text.includes("\n}")) break; // endpoints.json is printed once the chain is running
  }
  for (const handle of [up, up.stdout]) handle.unref(); // so that the chain does not keep this process running
  process.once("exit", () => up.kill());
  const { rpc, accounts, chain_id: id } = JSON.parse(text);
  return {
    url: rpc.http,
    accounts,
    /** For viem: `createPublicClient({ chain, transport: http() })`. */
    chain: {
      id,
      name: "flashblocks",
      nativeCurrency: { name: "Ether", symbol: "ETH", decimals: 18 },
      rpcUrls: { default: { http: [rpc.http], webSocket: [rpc.ws] } },
    },
    /** Kill the leader with SIGKILL; resolves with the new leader. */
    async killLeader() {
      return JSON.parse((await run(flashblocks, ["leader", "kill", "--name", name, "--json"])).stdout);
    },
    stop() {
      up.ref();
      return new Promise((ended) => up.once("exit", ended).kill());
    },
  };
}
