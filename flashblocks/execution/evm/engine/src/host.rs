//! Access to the pre-transaction state, which the host holds. Each value is requested once, on first use.
//!
//! A request is written to the exchange buffer, and the host overwrites it with the response. Imports
//! therefore have no arguments or results, which would take longer to pass than most requests take to serve.

use crate::{keccak::PairHashes, message::Reader};
use revm::{
    Database,
    database_interface::DBErrorMarker,
    primitives::{Address, AddressMap, B256, B256Map, Bytes, HashMap, KECCAK_EMPTY, StorageKey, StorageValue, U256},
    state::{AccountInfo, Bytecode},
};

#[link(wasm_import_module = "host")]
unsafe extern "C" {
    /// Address (20 bytes) → account, in the format of `HostAccount::read`.
    #[link_name = "account"]
    fn host_account();
    /// Address and slot (32 bytes) → storage value.
    #[link_name = "slot"]
    fn host_slot();
    /// Code hash → code size (4 bytes). The code itself is then copied by `fetch`.
    #[link_name = "code"]
    fn host_code();
    /// Block number (8 bytes) → block hash.
    #[link_name = "block_hash"]
    fn host_block_hash();
    /// Precompile number, gas, input pointer and input size → result; see `precompiles.rs`.
    #[link_name = "precompile"]
    fn host_precompile();
    /// No arguments. Lets the host check its deadline, abort the transaction, and run other threads.
    #[link_name = "clock"]
    fn host_clock();
    /// Pointer (4 bytes) to which the host copies the variable-length part of its last response.
    #[link_name = "fetch"]
    fn host_fetch();
}

pub const EXCHANGE_BUFFER_BYTES: usize = 256;
/// Status in the first byte of a response. Any other value means that the host aborts the transaction.
const STATUS_OK: u8 = 0;

/// Limit on the total size of code cached across transactions. Above it, the cache is cleared.
const CODES_BYTES_MAX: usize = 16 << 20;
/// The same limit for storage slots.
const SLOTS_MAX: usize = 4096;

/// The host aborted the transaction, because its deadline passed or some state is missing.
#[derive(Debug)]
pub struct Aborted;
impl std::fmt::Display for Aborted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("aborted by the host")
    }
}
impl std::error::Error for Aborted {}
impl DBErrorMarker for Aborted {}

/// An account as reported by the host.
#[derive(Clone, Debug)]
pub struct HostAccount {
    pub exists: bool,
    /// The account's storage is empty, so its slots need not be requested.
    pub has_empty_storage: bool,
    /// The account has neither code nor a nonce, but creating a contract there still collides (EIP-7610).
    pub create_collides: bool,
    pub nonce: u64,
    pub balance: U256,
    pub code_hash: B256,
}
impl HostAccount {
    /// Decode flags (1: exists, 2: empty storage, 4: creation collides), nonce (8 bytes), balance, code hash.
    pub fn read(reader: &mut Reader<'_>) -> Self {
        let flags = reader.byte();
        HostAccount {
            exists: flags & 1 != 0,
            has_empty_storage: flags & 2 != 0,
            create_collides: flags & 4 != 0,
            nonce: reader.number(),
            balance: reader.word(),
            code_hash: reader.hash(),
        }
    }
}

#[derive(Debug)]
pub struct Host {
    exchange_buffer: Box<[u8; EXCHANGE_BUFFER_BYTES]>,
    /// Accounts that were requested from the host or prefetched in the message.
    pub known: AddressMap<HostAccount>,
    /// The slots that were read or written since the last message that did not keep them.
    pub slots: HashMap<(Address, StorageKey), StorageValue>,
    pub pair_hashes: PairHashes,
    codes: B256Map<Bytecode>,
    codes_bytes: usize,
    /// Work done since the last deadline check, carried across frames.
    pub work: u64,
    /// The opcode at which the most recent failing frame stopped.
    pub last_opcode: u8,
}
impl Default for Host {
    fn default() -> Self {
        let exchange_buffer = Box::new([0; EXCHANGE_BUFFER_BYTES]);
        let (known, slots, pair_hashes, codes) = Default::default();
        Host { exchange_buffer, known, slots, pair_hashes, codes, codes_bytes: 0, work: 0, last_opcode: 0 }
    }
}

impl Host {
    pub fn exchange_buffer(&mut self) -> *mut u8 {
        self.exchange_buffer.as_mut_ptr()
    }

    pub fn begin(&mut self, known: AddressMap<HostAccount>, keeps_slots: bool) {
        self.known = known;
        if !keeps_slots || self.slots.len() > SLOTS_MAX {
            self.slots.clear();
        }
        if self.codes_bytes > CODES_BYTES_MAX {
            self.codes.clear();
            self.codes_bytes = 0;
        }
    }

    pub fn check_deadline(&mut self) -> Result<(), Aborted> {
        self.request_host(&[], host_clock).map(|_| ())
    }

    /// Run a precompile on the host. Return the gas left and the output, or None if it failed.
    pub fn precompile(&mut self, number: u16, gas: u64, input: &[u8]) -> Result<Option<(u64, Vec<u8>)>, Aborted> {
        let (place, size) = (input.as_ptr() as u32, input.len() as u32);
        let request = [&number.to_le_bytes()[..], &gas.to_le_bytes(), &place.to_le_bytes(), &size.to_le_bytes()];
        let mut response = self.request_host(&request, host_precompile)?;
        if response.byte() == 0 {
            return Ok(None);
        }
        let (left, size) = (response.number(), response.size());
        Ok(Some((left, self.fetch(size)?)))
    }

    fn fetch(&mut self, size: usize) -> Result<Vec<u8>, Aborted> {
        let mut found = vec![0; size];
        if size > 0 {
            self.request_host(&[&(found.as_mut_ptr() as u32).to_le_bytes()], host_fetch)?;
        }
        Ok(found)
    }

    fn request_host(&mut self, request: &[&[u8]], host: unsafe extern "C" fn()) -> Result<Reader<'_>, Aborted> {
        let mut at = 1;
        for part in request {
            self.exchange_buffer[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        // SAFETY: the host writes only to the exchange buffer and to the pointer passed to `fetch`. The barrier is needed
        // because the compiler cannot see those writes.
        unsafe { host() };
        let exchange_buffer = std::hint::black_box(&self.exchange_buffer[..]);
        if exchange_buffer[0] == STATUS_OK { Ok(Reader(&exchange_buffer[1..])) } else { Err(Aborted) }
    }

    fn code(&mut self, hash: B256) -> Result<Bytecode, Aborted> {
        if hash == KECCAK_EMPTY {
            return Ok(Bytecode::default());
        }
        if let Some(code) = self.codes.get(&hash) {
            return Ok(code.clone());
        }
        let size = self.request_host(&[&hash[..]], host_code)?.size();
        let raw: Bytes = self.fetch(size)?.into();
        // A state override or a genesis can hold code that starts like an EIP-7702 delegation but is none.
        let code = Bytecode::new_raw_checked(raw.clone()).unwrap_or_else(|_| Bytecode::new_legacy(raw));
        self.codes_bytes += size + size / 8;
        self.codes.insert(hash, code.clone());
        Ok(code)
    }
}

impl Database for Host {
    type Error = Aborted;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Aborted> {
        let known = match self.known.get(&address) {
            Some(known) => known.clone(),
            None => {
                let known = HostAccount::read(&mut self.request_host(&[&address[..]], host_account)?);
                self.known.insert(address, known.clone());
                known
            }
        };
        if !known.exists {
            return Ok(None);
        }
        let HostAccount { nonce, balance, code_hash, .. } = known;
        // Otherwise the code is requested only when it is run or read, as a partial state may lack unused code.
        let code = if code_hash == KECCAK_EMPTY { Some(Bytecode::default()) } else { self.codes.get(&code_hash).cloned() };
        Ok(Some(AccountInfo { balance, nonce, code_hash, code, account_id: None }))
    }

    fn code_by_hash(&mut self, hash: B256) -> Result<Bytecode, Aborted> {
        self.code(hash)
    }

    fn storage(&mut self, address: Address, slot: StorageKey) -> Result<StorageValue, Aborted> {
        if self.known.get(&address).is_some_and(|known| known.has_empty_storage) {
            return Ok(U256::ZERO);
        }
        if let Some(value) = self.slots.get(&(address, slot)) {
            return Ok(*value);
        }
        let value = self.request_host(&[&address[..], &slot.to_be_bytes::<32>()], host_slot)?.word();
        self.slots.insert((address, slot), value);
        Ok(value)
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Aborted> {
        Ok(self.request_host(&[&number.to_le_bytes()], host_block_hash)?.hash())
    }
}
