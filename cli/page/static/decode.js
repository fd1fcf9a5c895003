// Decodes calldata, logs and errors with known ABIs: ERC-20, WETH, the predeploys, and any that the user has added.

import { decodeErrorResult, decodeEventLog, decodeFunctionData, formatUnits, getAddress, parseAbi } from './vendor/abi.js';

const STORAGE_KEY = 'flashblocks.abis';
const BUILT_IN_ABI = parseAbi([
  'function transfer(address to, uint256 value) returns (bool)',
  'function approve(address spender, uint256 value) returns (bool)',
  'function transferFrom(address from, address to, uint256 value) returns (bool)',
  'function balanceOf(address account) view returns (uint256)',
  'function allowance(address owner, address spender) view returns (uint256)',
  'event Transfer(address indexed from, address indexed to, uint256 value)',
  'event Approval(address indexed owner, address indexed spender, uint256 value)',
  'function deposit() payable',
  'function withdraw(uint256 wad)',
  'event Deposit(address indexed dst, uint256 wad)',
  'event Withdrawal(address indexed src, uint256 wad)',
  'function initiateWithdrawal(address target, uint256 gasLimit, bytes data) payable',
  'event MessagePassed(uint256 indexed nonce, address indexed sender, address indexed target, uint256 value, uint256 gasLimit, bytes data, bytes32 withdrawalHash)',
  'function bridgeETH(uint32 minGasLimit, bytes extraData) payable',
  'function bridgeETHTo(address to, uint32 minGasLimit, bytes extraData) payable',
  'function bridgeERC20(address localToken, address remoteToken, uint256 amount, uint32 minGasLimit, bytes extraData)',
  'function finalizeBridgeETH(address from, address to, uint256 amount, bytes extraData) payable',
  'event ETHBridgeInitiated(address indexed from, address indexed to, uint256 amount, bytes extraData)',
  'event ETHBridgeFinalized(address indexed from, address indexed to, uint256 amount, bytes extraData)',
  'function sendMessage(address target, bytes message, uint32 minGasLimit) payable',
  'function relayMessage(uint256 nonce, address sender, address target, uint256 value, uint256 minGasLimit, bytes message) payable',
  'function setTimestampMillisPart(uint16 milliseconds)',
  'function getL1Fee(bytes data) view returns (uint256)',
  'error Error(string message)',
  'error Panic(uint256 code)',
]);
// Selectors of the L1 attributes deposit. Its arguments are packed rather than ABI-encoded, so only the name is shown.
const PACKED = { '0x098999be': 'setL1BlockValuesIsthmus', '0x3db6be2b': 'setL1BlockValuesJovian', '0x440a5e20': 'setL1BlockValuesEcotone' };

export const NAMES = {
  '0x4200000000000000000000000000000000000006': 'WETH',
  '0x4200000000000000000000000000000000000007': 'L2CrossDomainMessenger',
  '0x420000000000000000000000000000000000000f': 'GasPriceOracle',
  '0x4200000000000000000000000000000000000010': 'L2StandardBridge',
  '0x4200000000000000000000000000000000000011': 'SequencerFeeVault',
  '0x4200000000000000000000000000000000000015': 'L1Block',
  '0x4200000000000000000000000000000000000016': 'L2ToL1MessagePasser',
  '0x4200000000000000000000000000000000000019': 'BaseFeeVault',
  '0x420000000000000000000000000000000000001a': 'L1FeeVault',
  '0x4200000000000000000000000000000000000030': 'BaseTime',
  '0xdeaddeaddeaddeaddeaddeaddeaddeaddead0001': 'L1 attributes depositor',
  '0xf04c000000000000000000000000000000000000': 'state of the forked chain',
};

let userAbi = JSON.parse(localStorage.getItem(STORAGE_KEY) ?? '[]');

const SIGNATURE = /^\s*(function|event|error|constructor|struct|fallback|receive)\b/;

/** Extract an ABI from ABI JSON, a build artefact, an explorer API response, or Solidity signatures. */
function extractAbi(found) {
  if (typeof found === 'string') {
    const lines = found.split(/[\r\n]+/).filter((line) => SIGNATURE.test(line));
    return lines.length ? extractAbi(lines) : extractAbi(JSON.parse(found));
  }
  if (!Array.isArray(found)) {
    const inner = found?.abi ?? found?.result ?? found?.output?.abi;
    if (!inner) throw new Error('the file contains no ABI');
    return extractAbi(inner);
  }
  const signatures = found.filter((entry) => typeof entry === 'string').map((line) => line.trim().replace(/;$/, ''));
  return [...found.filter((entry) => typeof entry !== 'string'), ...(signatures.length ? parseAbi(signatures) : [])];
}

/** Add an ABI, save it in the browser's local storage, and return its number of entries. */
export function addAbi(text) {
  const abi = extractAbi(text);
  userAbi = [...abi.filter((entry) => entry.type !== 'constructor'), ...userAbi];
  localStorage.setItem(STORAGE_KEY, JSON.stringify(userAbi));
  return abi.length;
}

function tryAbis(decode) {
  for (const abi of [userAbi, BUILT_IN_ABI]) {
    try { return decode(abi); } catch { /* try the next ABI */ }
  }
  return null;
}

const named = (inputs, values) => inputs.map((input, index) => [input.name || `${index}`, values?.[Array.isArray(values) ? index : input.name]]);

/** Decode calldata to { name, values: [[name, value]] }, or return null if no known ABI matches. */
export function call(data) {
  if (!data || data.length < 10) return null;
  if (data.slice(0, 10) in PACKED) return { name: PACKED[data.slice(0, 10)], values: [] };
  return tryAbis((abi) => {
    const { functionName, args } = decodeFunctionData({ abi, data });
    const item = abi.find((each) => each.type === 'function' && each.name === functionName && each.inputs.length === (args?.length ?? 0));
    return { name: functionName, values: named(item.inputs, args) };
  });
}

export function log({ topics, data }) {
  return tryAbis((abi) => {
    const { eventName, args } = decodeEventLog({ abi, topics, data });
    const item = abi.find((each) => each.type === 'event' && each.name === eventName);
    return { name: eventName, values: named(item.inputs, args) };
  });
}

export function error(data) {
  return data && data.length >= 10 ? tryAbis((abi) => {
    const { errorName, args } = decodeErrorResult({ abi, data });
    return { name: errorName, values: (args ?? []).map((value, index) => [`${index}`, value]) };
  }) : null;
}

/** Return an address in EIP-55 checksum form. */
export const checksummed = (address) => getAddress(address.toLowerCase());
export const ether = (wei) => (BigInt(wei) > 0n && BigInt(wei) < 10n ** 9n ? `${BigInt(wei)} wei` : `${formatUnits(BigInt(wei), 18)} ETH`);
export const gwei = (wei) => `${formatUnits(BigInt(wei), 9)} gwei`;
