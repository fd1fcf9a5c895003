// Typical viem and ethers code: connect, send, wait at 200 ms polling, watch pending logs, subscribe.
//
//   node suite.mjs http://127.0.0.1:8545 ws://127.0.0.1:8545 <private key for viem> <private key for ethers> [rounds]
//
// Prints one JSON object of checks; the exit status is 0 only if none failed. `rounds` transfers keep each client busy long
// enough for a leader to be killed meanwhile.
import assert from 'node:assert/strict'
import { ethers } from 'ethers'
import { createPublicClient, createWalletClient, defineChain, encodeFunctionData, http, parseAbi, webSocket } from 'viem'
import { privateKeyToAccount } from 'viem/accounts'
import { estimateL1Fee, estimateTotalFee } from 'viem/op-stack'

const [url, wsUrl, viemKey, ethersKey, roundsText] = process.argv.slice(2)
const rounds = Number(roundsText ?? 3)
const pollingInterval = 200
const abi = parseAbi([
  'function transfer(address to, uint256 amount) returns (bool)',
  'function balanceOf(address owner) view returns (uint256)',
  'event Transfer(address indexed from, address indexed to, uint256 amount)',
])
// A token written in EVM assembly: transfer, balanceOf, totalSupply, decimals. The deployer owns the supply.
const token =
  '0x6c0c9f2c9cd04674edea40000000335f5260405f20556100d46100235f396100d45ff35f3560e01c8063a9059cbb1461003557806370a082' +
  '311461009b57806318160ddd146100b1578063313ce567146100c5575b5f5ffd5b50602435335f5260405f2080548281106100315782900390' +
  '5560043560601b60601c5f5260405f208054820190555f5260043560601b60601c337fddf252ad1be2c89b69c2b068fc378daa952ba7f163c4' +
  'a11628f55a4df523b3ef60205fa360016100cd565b5060043560601b60601c5f5260405f20546100cd565b506c0c9f2c9cd04674edea400000' +
  '006100cd565b5060126100cd565b5f5260205ff3'
const randomAddress = () => ethers.Wallet.createRandom().address
const results = {}

async function check(name, work) {
  const startedAt = performance.now()
  try {
    const detail = await work()
    results[name] = { ok: true, ms: Math.round(performance.now() - startedAt), ...detail }
  } catch (error) {
    results[name] = { ok: false, error: String(error?.stack ?? error) }
  }
}

async function until(condition, what, timeoutMs = 15_000) {
  const deadline = performance.now() + timeoutMs
  while (!(await condition())) {
    assert.ok(performance.now() < deadline, `${what}: not true after ${timeoutMs} ms`)
    await new Promise((resolve) => setTimeout(resolve, 20))
  }
}

const median = (values) => [...values].sort((a, b) => a - b)[Math.floor(values.length / 2)]

async function timed(work) {
  const durations = []
  for (let turn = 0; turn < rounds; turn++) {
    let startedAt = performance.now()
    await work(() => { startedAt = performance.now() })
    durations.push(performance.now() - startedAt)
  }
  return { median_ms: Math.round(median(durations)) }
}

async function withViem() {
  const probe = createPublicClient({ transport: http(url) })
  const chain = defineChain({
    id: await probe.getChainId(),
    name: 'flashblocks',
    nativeCurrency: { name: 'Ether', symbol: 'ETH', decimals: 18 },
    rpcUrls: { default: { http: [url], webSocket: [wsUrl] } },
    experimental_preconfirmationTime: pollingInterval,
  })
  const account = privateKeyToAccount(viemKey)
  const client = createPublicClient({ chain, transport: http(), pollingInterval, cacheTime: 0 })
  const wallet = createWalletClient({ account, chain, transport: http(), pollingInterval })
  const socket = createPublicClient({ chain, transport: webSocket(wsUrl), pollingInterval })

  await check('viem transfers', async () => {
    const to = randomAddress()
    const durations = []
    for (let turn = 1; turn <= rounds; turn++) {
      const startedAt = performance.now()
      const hash = await wallet.sendTransaction({ to, value: 7n })
      let receipt = null
      await until(async () => (receipt = await client.getTransactionReceipt({ hash }).catch(() => null)), 'a receipt')
      durations.push(performance.now() - startedAt)
      assert.equal(receipt.status, 'success')
      assert.equal(await client.getBalance({ address: to, blockTag: 'pending' }), 7n * BigInt(turn))
    }
    return { median_ms: Math.round(median(durations)) }
  })

  await check('viem waits', async () => {
    // By default viem asks for a receipt once, then only at a new block number, which it polls every four seconds.
    const rpcUrls = { default: { http: [url] } }
    const plain = defineChain({ id: chain.id, name: 'plain', nativeCurrency: chain.nativeCurrency, rpcUrls })
    const waiting = createPublicClient({ chain: plain, transport: http() })
    return timed(async (startTimer) => {
      const to = randomAddress()
      const request = await wallet.prepareTransactionRequest({ to, value: 1n }) // reads the latest block, so it is not timed
      startTimer()
      const hash = await wallet.sendTransaction(request)
      const receipt = await waiting.waitForTransactionReceipt({ hash, timeout: 15_000 })
      assert.equal(receipt.status, 'success')
      assert.equal(await waiting.getBalance({ address: to }), 1n)
    })
  })

  await check('viem token, events and pending logs', async () => {
    const head = []
    const logs = []
    await using cleanup = new AsyncDisposableStack() // closing the socket would fail a subscription, and hide the cause
    for (const [params, received] of [[['newHeads'], head], [['pendingLogs', {}], logs]]) {
      const { unsubscribe } = await socket.transport.subscribe({
        params, onData: (message) => received.push(message.result), onError: assert.ifError,
      })
      cleanup.defer(unsubscribe)
    }
    const deployed = await client.waitForTransactionReceipt({
      hash: await wallet.deployContract({ abi, bytecode: token }), pollingInterval,
    })
    const address = deployed.contractAddress
    const watched = []
    cleanup.defer(client.watchContractEvent({
      fromBlock: deployed.blockNumber, // see "An app misses an event" in docs/reference/known-limits.md
      address, abi, eventName: 'Transfer', onLogs: (found) => watched.push(...found), onError: assert.ifError,
    }))
    const to = randomAddress()
    const hash = await wallet.writeContract({ address, abi, functionName: 'transfer', args: [to, 123n] })
    const receipt = await client.waitForTransactionReceipt({ hash, pollingInterval })
    assert.equal(receipt.status, 'success')
    assert.equal(receipt.logs.length, 1)
    const balance = { address, abi, functionName: 'balanceOf', args: [to], blockTag: 'pending' }
    assert.equal(await client.readContract(balance), 123n)
    await until(() => logs.some((log) => log.transactionHash === hash), 'the pending log is pushed')
    await until(() => watched.some((log) => log.transactionHash === hash), 'the sealed log is polled')
    await until(() => head.length > 0, 'a new head is pushed')
  })

  await check('viem sends and waits in one call', () =>
    timed(async () => {
      const receipt = await wallet.sendTransactionSync({ to: randomAddress(), value: 1n, timeout: 6_000 })
      assert.equal(receipt.status, 'success')
    }))

  await check('viem uses the OP Stack predeploys', async () => {
    const contracts = {
      multicall3: { address: '0xcA11bde05977b3631167028862bE2a173976CA11' },
      gasPriceOracle: { address: '0x420000000000000000000000000000000000000F' },
      l1Block: { address: '0x4200000000000000000000000000000000000015' },
    }
    const opChain = { ...chain, contracts }
    const opClient = createPublicClient({ chain: opChain, transport: http() })
    const weth = { address: '0x4200000000000000000000000000000000000006', abi }
    const balanceOf = { ...weth, functionName: 'balanceOf', args: [account.address] }
    const broken = { ...weth, functionName: 'transfer', args: [randomAddress(), 1n] }
    const [balance, failed] = await opClient.multicall({ contracts: [balanceOf, broken] })
    assert.deepEqual([balance.result, failed.status], [0n, 'failure'])
    const transfer = { account, to: randomAddress(), value: 1n }
    const estimate = await estimateL1Fee(opClient, transfer)
    const receipt = await wallet.sendTransactionSync({ ...transfer, timeout: 6_000 })
    const { l1Fee } = await opClient.request({ method: 'eth_getTransactionReceipt', params: [receipt.transactionHash] })
    const [least, most] = [estimate, BigInt(l1Fee)].sort((a, b) => (a < b ? -1 : 1)) // L1's base fee moves a little
    assert.ok(3n * (most - least) <= estimate, `estimated ${estimate}, paid ${BigInt(l1Fee)}`)
    assert.ok((await estimateTotalFee(opClient, transfer)) > estimate)
  })

  await check('viem reads a revert', async () => {
    const data = encodeFunctionData({ abi, functionName: 'transfer', args: [randomAddress(), 1n] })
    const code = '0x5f5ffd'
    const to = randomAddress()
    await assert.rejects(
      client.call({ to, data, stateOverride: [{ address: to, code }], blockTag: 'pending' }), /revert/i)
  })
  await socket.transport.getRpcClient().then((rpc) => rpc.close())
}

async function withEthers() {
  const provider = new ethers.JsonRpcProvider(url, undefined, { pollingInterval, cacheTimeout: -1 })
  const socket = new ethers.WebSocketProvider(wsUrl)
  const wallet = new ethers.Wallet(ethersKey, provider)

  await check('ethers transfers', async () => {
    const to = randomAddress()
    const durations = []
    for (let turn = 1; turn <= rounds; turn++) {
      const nonce = await provider.getTransactionCount(wallet.address, 'pending')
      const startedAt = performance.now()
      const sent = await wallet.sendTransaction({ to, value: 7n, nonce })
      let receipt = null
      await until(async () => (receipt = await provider.getTransactionReceipt(sent.hash)), 'a receipt')
      durations.push(performance.now() - startedAt)
      assert.equal(receipt.status, 1)
      assert.equal(await provider.getBalance(to, 'pending'), 7n * BigInt(turn))
      assert.equal(await provider.getTransactionCount(wallet.address, 'pending'), nonce + 1)
    }
    return { median_ms: Math.round(median(durations)) }
  })

  await check('ethers waits', async () => {
    const plain = new ethers.JsonRpcProvider(url)
    const waiting = new ethers.Wallet(ethersKey, plain)
    const detail = await timed(async (startTimer) => {
      const to = randomAddress()
      const request = await waiting.populateTransaction({ to, value: 1n }) // reads the latest block, so it is not timed
      startTimer()
      const sent = await waiting.sendTransaction(request)
      assert.equal((await sent.wait(1, 15_000)).status, 1)
      assert.equal(await plain.getBalance(to), 1n)
    })
    plain.destroy()
    return detail
  })

  await check('ethers token and events', async () => {
    const heads = []
    const pending = []
    await socket.on('block', (number) => heads.push(number))
    await socket.on('pending', (hash) => pending.push(hash))
    const factory = new ethers.ContractFactory(['event Transfer(address indexed, address indexed, uint256)',
      'function transfer(address, uint256) returns (bool)', 'function balanceOf(address) view returns (uint256)'],
      token, wallet)
    const contract = await (await factory.deploy()).waitForDeployment()
    const events = []
    const subscribed = new ethers.Contract(await contract.getAddress(), contract.interface, socket)
    await subscribed.on('Transfer', (from, to, amount) => events.push(amount))
    const to = randomAddress()
    const sent = await contract.transfer(to, 321n)
    let receipt = null
    await until(async () => (receipt = await provider.getTransactionReceipt(sent.hash)), 'a receipt')
    assert.equal(receipt.logs.length, 1)
    assert.equal(await contract.balanceOf(to, { blockTag: 'pending' }), 321n)
    await until(() => events.includes(321n), 'the sealed event is pushed')
    await until(() => heads.length > 0, 'a new head is pushed')
    await until(() => pending.includes(sent.hash), 'the pending transaction is pushed')
  })
  await socket.destroy()
  provider.destroy()
}

await withViem()
await withEthers()
console.log(JSON.stringify(results))
process.exit(Object.values(results).every((result) => result.ok) ? 0 : 1)
