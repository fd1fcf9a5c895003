// Sends transfers with a client library's default settings, and prints the Unix time at which each receipt arrives:
//
//   node waits.mjs viem|wagmi|ethers URL KEY COUNT [USER_AGENT_OF_ETHERS]
import { createConfig, waitForTransactionReceipt } from '@wagmi/core'
import { ethers } from 'ethers'
import { createWalletClient, defineChain, http, publicActions } from 'viem'
import { privateKeyToAccount } from 'viem/accounts'

const [client, url, key, count, userAgent] = process.argv.slice(2)
const chain = defineChain({
  id: 901, name: 'flashblocks', nativeCurrency: { name: 'Ether', symbol: 'ETH', decimals: 18 }, rpcUrls: { default: { http: [url] } },
})
const to = `0x${'11'.repeat(20)}`
const wallet = createWalletClient({ chain, account: privateKeyToAccount(key), transport: http() }).extend(publicActions)
const config = createConfig({ chains: [chain], transports: { [chain.id]: http() }, storage: null })
const request = new ethers.FetchRequest(url)
if (userAgent) request.setHeader('User-Agent', userAgent)
const signer = new ethers.Wallet(key, new ethers.JsonRpcProvider(request))
const transfer = {
  viem: async () => wallet.waitForTransactionReceipt({ hash: await wallet.sendTransaction({ to, value: 1n }) }),
  wagmi: async () => waitForTransactionReceipt(config, { hash: await wallet.sendTransaction({ to, value: 1n }) }),
  ethers: async () => (await signer.sendTransaction({ to, value: 1n })).wait(),
}[client]
for (let turn = 0; turn < Number(count); turn++) {
  await transfer()
  console.log(Date.now() / 1000)
}
process.exit(0)
