//! Byte formats exchanged with the host. Integers are little-endian; EVM words, addresses and hashes are unchanged.

use crate::{Environment, host::HostAccount, trace};
use revm::{
    context::{BlockEnv, JournalEntry},
    context_interface::block::BlobExcessGasAndPrice,
    handler::FrameResult,
    interpreter::InstructionResult,
    primitives::{Address, AddressMap, AddressSet, B256, Bytes, HashSet, Log, StorageKey, U256, hardfork::SpecId},
};

pub struct Reader<'a>(pub &'a [u8]);
impl<'a> Reader<'a> {
    pub fn take(&mut self, size: usize) -> &'a [u8] {
        let (found, rest) = self.0.split_at(size);
        self.0 = rest;
        found
    }
    pub fn byte(&mut self) -> u8 {
        self.take(1)[0]
    }
    pub fn short(&mut self) -> u16 {
        u16::from_le_bytes(self.take(2).try_into().unwrap())
    }
    pub fn size(&mut self) -> usize {
        u32::from_le_bytes(self.take(4).try_into().unwrap()) as usize
    }
    pub fn number(&mut self) -> u64 {
        u64::from_le_bytes(self.take(8).try_into().unwrap())
    }
    pub fn address(&mut self) -> Address {
        Address::from_slice(self.take(20))
    }
    pub fn hash(&mut self) -> B256 {
        B256::from_slice(self.take(32))
    }
    pub fn word(&mut self) -> U256 {
        U256::from_be_slice(self.take(32))
    }
}

pub enum Target {
    /// `code_address` is `to`, or the account to which `to` delegates.
    Call { to: Address, code_address: Address },
    Create { address: Address },
}

/// The block (see `block`), then: flags (1: creation, 4: keep slots, and `trace::DETAILS`), gas, gas price (16 bytes),
/// value, sender, callee or new contract, code address, prefetched accounts (a later entry replaces an earlier one),
/// additional warm addresses and slots, and the data.
pub struct Message {
    pub spec: SpecId,
    pub precompiles: u16,
    pub chain_id: u64,
    pub block: BlockEnv,
    pub gas: u64,
    pub gas_price: u128,
    pub value: U256,
    pub origin: Address,
    pub trace_details: u8,
    /// Whether the storage is as the previous message left it.
    pub keeps_slots: bool,
    pub target: Target,
    pub known: AddressMap<HostAccount>,
    pub warm: AddressMap<HashSet<StorageKey>>,
    pub data: Bytes,
}

impl Message {
    pub fn read(reader: &mut Reader<'_>) -> Self {
        let spec = [SpecId::CANCUN, SpecId::PRAGUE, SpecId::OSAKA][reader.byte() as usize];
        let (precompiles, chain_id, block) = (reader.short(), reader.number(), block(reader));
        let flags = reader.byte();
        let is_create = flags & 1 != 0;
        let (gas, gas_price) = (reader.number(), u128::from_le_bytes(reader.take(16).try_into().unwrap()));
        let (value, origin, to, code_address) = (reader.word(), reader.address(), reader.address(), reader.address());
        Message {
            spec,
            precompiles,
            chain_id,
            block,
            gas,
            gas_price,
            value,
            origin,
            trace_details: flags & trace::DETAILS,
            keeps_slots: flags & 4 != 0,
            target: if is_create { Target::Create { address: to } } else { Target::Call { to, code_address } },
            known: (0..reader.byte()).map(|_| (reader.address(), HostAccount::read(reader))).collect(),
            warm: warm(reader),
            data: Bytes::copy_from_slice(reader.0),
        }
    }
}

/// Decode the block: number, timestamp, gas limit, base fee, blob base fee, fee recipient, prevrandao.
fn block(reader: &mut Reader<'_>) -> BlockEnv {
    BlockEnv {
        number: U256::from(reader.number()),
        timestamp: U256::from(reader.number()),
        gas_limit: reader.number(),
        basefee: reader.number(),
        blob_excess_gas_and_price: Some(BlobExcessGasAndPrice {
            excess_blob_gas: 0,
            blob_gasprice: reader.number().into(),
        }),
        beneficiary: reader.address(),
        prevrandao: Some(reader.hash()),
        ..Default::default()
    }
}

/// Decode a list of addresses, each with its slots.
fn warm(reader: &mut Reader<'_>) -> AddressMap<HashSet<StorageKey>> {
    let count = reader.size();
    (0..count)
        .map(|_| {
            let (address, slots) = (reader.address(), reader.size());
            (address, (0..slots).map(|_| reader.word()).collect())
        })
        .collect()
}

/// Encode the result, which follows the trace (`trace.rs`): status (`reason`), last opcode, gas left, gas refund, memory
/// pages in use; output; logs (address, topics, data); written accounts (flags: 1 destroyed, 2 new code; nonce,
/// balance, code, changed slots). The changed slots also go into the host's cache.
pub fn write(out: &mut Vec<u8>, result: &FrameResult, environment: &mut Environment) {
    let (journal, before) = (&environment.journaled_state.inner, &environment.journaled_state.database.known);
    let (ended, gas) = (result.instruction_result(), result.gas());
    out.push(reason(ended));
    out.push(environment.journaled_state.database.last_opcode);
    out.extend(if ended.is_halt() { 0 } else { gas.remaining() }.to_le_bytes());
    out.extend(if ended.is_ok() { gas.refunded() } else { 0 }.to_le_bytes());
    out.extend((core::arch::wasm32::memory_size(0) as u32).to_le_bytes());
    blob(out, result.output().data());
    count(out, journal.logs.len());
    journal.logs.iter().for_each(|one| log(out, one));
    let mut written = written(&journal.journal);
    // The host removes touched empty accounts, after the fees are paid.
    let existed = |address: &Address| before.get(address).is_some_and(|known| known.exists);
    written.extend(
        journal.state.iter().filter(|(at, it)| it.is_touched() && it.is_empty() && existed(at)).map(|(at, _)| *at),
    );
    count(out, written.len());
    for address in &written {
        let account = &journal.state[address];
        let info = &account.info;
        let is_destroyed = account.is_selfdestructed();
        let has_new_code = !is_destroyed && info.code_hash != before[address].code_hash;
        out.extend(address);
        out.push(u8::from(is_destroyed) | u8::from(has_new_code) << 1);
        out.extend(info.nonce.to_le_bytes());
        out.extend(info.balance.to_be_bytes::<32>());
        if has_new_code {
            blob(out, &info.code.as_ref().expect("new code is loaded").original_bytes());
        }
        let slots_at = out.len();
        count(out, 0);
        if !is_destroyed {
            for (slot, value) in account.changed_storage_slots() {
                out.extend(slot.to_be_bytes::<32>());
                out.extend(value.present_value.to_be_bytes::<32>());
                environment.journaled_state.database.slots.insert((*address, *slot), value.present_value);
            }
            let slots = (out.len() - slots_at - 4) / 64;
            out[slots_at..slots_at + 4].copy_from_slice(&(slots as u32).to_le_bytes());
        }
    }
}

/// Map a call's result to a stable code for geth's error messages; revm's own numbering may change between versions.
pub fn reason(ended: InstructionResult) -> u8 {
    use InstructionResult::*;
    match ended {
        _ if ended.is_ok() => 0,
        Revert => 1,
        CallNotAllowedInsideStatic | StateChangeDuringStaticCall => 3,
        InvalidJump => 4,
        StackUnderflow => 5,
        StackOverflow => 6,
        OutOfOffset => 7,
        CreateCollision => 8,
        CreateContractStartingWithEF => 9,
        OpcodeNotFound | NotActivated | InvalidFEOpcode => 10,
        _ => 2, // out of gas, or another failure that consumes all gas
    }
}

/// Accounts that were written, even if unchanged, because flashblocks list them.
fn written(journal: &[JournalEntry]) -> AddressSet {
    let mut found = AddressSet::default();
    for entry in journal {
        match entry {
            JournalEntry::BalanceTransfer { from, to, .. } => found.extend([*from, *to]),
            JournalEntry::AccountDestroyed { address, target, .. } => found.extend([*address, *target]),
            JournalEntry::BalanceChange { address, .. }
            | JournalEntry::NonceChange { address, .. }
            | JournalEntry::NonceBump { address, .. }
            | JournalEntry::AccountCreated { address, .. }
            | JournalEntry::StorageChanged { address, .. }
            | JournalEntry::CodeChange { address, .. } => {
                found.insert(*address);
            }
            _ => {}
        }
    }
    found
}

pub fn log(out: &mut Vec<u8>, log: &Log) {
    out.extend(log.address);
    out.push(log.topics().len() as u8);
    log.topics().iter().for_each(|topic| out.extend(topic));
    blob(out, &log.data.data);
}

pub fn count(out: &mut Vec<u8>, number: usize) {
    out.extend((number as u32).to_le_bytes());
}

pub fn blob(out: &mut Vec<u8>, bytes: &[u8]) {
    count(out, bytes.len());
    out.extend(bytes);
}
