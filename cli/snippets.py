"""The summary that ``flashblocks up`` prints after startup: addresses, accounts and code snippets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from flashblocks.execution.accounts import TEST_ACCOUNTS

MNEMONIC = 11 * "test " + "junk"
WELL_KNOWN_ADDRESSES = frozenset("0x" + account.address.hex() for account in TEST_ACCOUNTS)


def introduction(endpoints: Mapping[str, Any]) -> str:
    """Return the full startup summary: addresses, funded accounts with their keys, and tool setup."""
    if not endpoints["accounts"]:
        return addresses_section(endpoints) + "\n\nThe genesis funds none of the development accounts."
    parts = [addresses_section(endpoints), accounts_section(endpoints)]
    if endpoints["rpc"] is not None:
        parts += [tools_section(endpoints), web3_py_snippet(endpoints), viem_snippet(endpoints)]
    return "\n\n".join(parts)


def addresses_section(endpoints: Mapping[str, Any]) -> str:
    """Return the section that lists the chain id, genesis hash, URLs and log directory."""
    rpc = endpoints["rpc"]
    dashboard = endpoints.get("ray", {}).get("dashboard")
    show_token = f'eval "$(flashblocks env --name {endpoints.get("name")})"; ray get-auth-token'
    lines = [
        *([f"  live page    {endpoints['page']}"] if endpoints.get("page") else []),
        *([f"  dashboard    {dashboard}  (token: {show_token})"] if dashboard else []),
        *([f"  Jaeger       {endpoints['jaeger']}"] if endpoints.get("jaeger") else []),
        f"  chain id     {endpoints['chain_id']}",
        f"  genesis      {endpoints['genesis_hash']}",
        f"  RPC          {rpc['http']}  {rpc['ws']}" if rpc else "  RPC          none (--rpc-nodes 0)",
        *(f"  stream       {url}" for url in endpoints["stream"]),
        *(f"  {group['name']:<12} conductor {group['actors']['conductor']['rpc']}" for group in endpoints["groups"]),
        f"  logs         {endpoints['log_dir']}",
    ]
    return "\n".join(["Addresses", *lines])


def accounts_section(endpoints: Mapping[str, Any]) -> str:
    """Return the section that lists the funded development accounts and their private keys."""
    lines = [f"  {account['address']}  {account['private_key']}" for account in endpoints["accounts"]]
    if endpoints["accounts"][0]["address"].lower() not in WELL_KNOWN_ADDRESSES:
        return "\n".join(["Accounts (10,000 ETH each on this chain only; the keys were generated for it)", *lines])
    title = "Accounts (10,000 ETH each; the keys are publicly known, so use them for development only)"
    return "\n".join([title, *lines, f"  mnemonic: {MNEMONIC}"])


def tools_section(endpoints: Mapping[str, Any]) -> str:
    """Return the section with setup instructions for Foundry, Hardhat and MetaMask."""
    url = endpoints["rpc"]["http"]
    first = endpoints["accounts"][0]
    second = endpoints["accounts"][1]
    return f"""Tools
  Foundry   export FOUNDRY_NETWORK=optimism
            cast send {second["address"]} --value 1ether --rpc-url {url} --private-key {first["private_key"]}
  Hardhat   networks: {{ flashblocks: {{ type: "http", url: "{url}" }} }}
  MetaMask  RPC URL {url}, chain id {endpoints["chain_id"]}, symbol ETH; import a key from above"""


def web3_py_snippet(endpoints: Mapping[str, Any]) -> str:
    """Return a web3.py snippet that sends a transfer and gets its receipt with the next flashblock."""
    url = endpoints["rpc"]["http"]
    first = endpoints["accounts"][0]
    second = endpoints["accounts"][1]
    return f"""web3.py – a transfer, preconfirmed with the next flashblock
  from web3 import Web3
  w3 = Web3(Web3.HTTPProvider("{url}"))
  me = w3.eth.account.from_key("{first["private_key"]}")
  tx = {{"to": "{second["address"]}", "value": 10**18, "gas": 21_000, "chainId": {endpoints["chain_id"]},
        "nonce": w3.eth.get_transaction_count(me.address, "pending"),
        "maxFeePerGas": 10**9, "maxPriorityFeePerGas": 10**6}}
  tx_hash = w3.eth.send_raw_transaction(me.sign_transaction(tx).raw_transaction)
  print(w3.eth.wait_for_transaction_receipt(tx_hash, poll_latency=0.02))"""


def viem_snippet(endpoints: Mapping[str, Any]) -> str:
    """Return a viem (TypeScript) snippet that sends a transfer and waits for its receipt."""
    url = endpoints["rpc"]["http"]
    first = endpoints["accounts"][0]
    second = endpoints["accounts"][1]
    return f"""viem – the same
  import {{ createWalletClient, defineChain, http, parseEther, publicActions }} from 'viem'
  import {{ privateKeyToAccount }} from 'viem/accounts'
  const chain = defineChain({{ id: {endpoints["chain_id"]}, name: 'flashblocks',
    nativeCurrency: {{ name: 'Ether', symbol: 'ETH', decimals: 18 }}, rpcUrls: {{ default: {{ http: ['{url}'] }} }} }})
  const client = createWalletClient({{ chain, transport: http(),
    account: privateKeyToAccount('{first["private_key"]}') }}).extend(publicActions)
  const hash = await client.sendTransaction({{ to: '{second["address"]}', value: parseEther('1') }})
  console.log(await client.waitForTransactionReceipt({{ hash, pollingInterval: 20 }}))"""
