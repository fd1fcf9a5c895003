// Sends a transfer with a library's default settings, reads around it, and prints what the library reported, as JSON:
//
//   node faults.mjs viem|ethers URL KEY
import { ethers } from 'ethers'
import { createWalletClient, defineChain, http, publicActions } from 'viem'
import { privateKeyToAccount } from 'viem/accounts'

const [library, url, key] = process.argv.slice(2)
const to = ethers.Wallet.createRandom().address
const chain = defineChain({
  id: 901, name: 'flashblocks', nativeCurrency: { name: 'Ether', symbol: 'ETH', decimals: 18 }, rpcUrls: { default: { http: [url] } },
})
const libraries = {
  viem() {
    const client = createWalletClient({ chain, account: privateKeyToAccount(key), transport: http() }).extend(publicActions)
    return {
      send: () => client.sendTransaction({ to, value: 1n }),
      wait: (hash) => client.waitForTransactionReceipt({ hash, timeout: 8000 }),
      receipt: (hash) => client.getTransactionReceipt({ hash }).catch(() => null),
      balance: () => client.getBalance({ address: to, blockTag: 'pending' }),
      height: async (blockTag) => (await client.getBlock({ blockTag })).number,
    }
  },
  ethers() {
    const request = new ethers.FetchRequest(url)
    request.timeout = 8000 // it would retry a 429 for five minutes
    const provider = new ethers.JsonRpcProvider(request, 901, { staticNetwork: true, cacheTimeout: -1 })
    let sent
    return {
      send: async () => (sent = await new ethers.Wallet(key, provider).sendTransaction({ to, value: 1n })).hash,
      wait: () => sent.wait(1, 8000),
      receipt: (hash) => provider.getTransactionReceipt(hash),
      balance: () => provider.getBalance(to, 'pending'),
      height: async (tag) => (await provider.getBlock(tag)).number,
    }
  },
}
const client = libraries[library]()
const seen = {}
try {
  seen.step = 'read'
  seen.heights = []
  for (const tag of ['latest', 'latest', 'latest']) seen.heights.push(Number(await client.height(tag)))
  await client.height('safe')
  seen.step = 'send'
  const hash = await client.send()
  seen.step = 'wait'
  seen.gas_used = Number((await client.wait(hash)).gasUsed)
  seen.has_receipt = (await client.receipt(hash)) !== null
  seen.balance = Number(await client.balance())
  seen.step = 'done'
} catch (error) {
  seen.error = String(error.message)
}
console.log(JSON.stringify(seen))
process.exit(0)
