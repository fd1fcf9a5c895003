//! Access to the pre-transaction state, which the host holds. Each value is requested once, on first use.
//!
//! A request is written to the exchange buffer (`desk`), and the host overwrites it with the response. Imports
//! therefore have no arguments or results, which would take longer to pass than most requests take to serve.

use crate::message::Reader;
use revm::{
    Database,
    database_interface::DBErrorMarker,
    primitives::{Address, AddressMap, B256, B256Map, KECCAK_EMPTY, StorageKey, StorageValue, U256},
    state::{AccountInfo, Bytecode},
};

#[link(wasm_import_module = "host")]
unsafe extern "C" {
    /// Address (20 bytes) → account, in the format of `Known::read`.
    #[link_name = "account"]
    fn ask_account();
    /// Address and slot (32 bytes) → storage value.
    #[link_name = "slot"]
    fn ask_slot();
    /// Code hash → code size (4 bytes). The code itself is then copied by `fetch`.
    #[link_name = "code"]
    fn ask_code();
    /// Block number (8 bytes) → block hash.
    #[link_name = "block_hash"]
    fn ask_block_hash();
    /// Precompile number, gas, input pointer and input size → result; see `precompiles.rs`.
    #[link_name = "precompile"]
    fn ask_precompile();
    /// No arguments. Lets the host check its deadline, abort the transaction, and run other threads.
    #[link_name = "clock"]
    fn ask_clock();
    /// Pointer (4 bytes) to which the host copies the variable-length part of its last response.
    #[link_name = "fetch"]
    fn ask_fetch();
}

pub const DESK_BYTES: usize = 256;
/// Status in the first byte of a response. Any other value means that the host aborts the transaction.
const GO_ON: u8 = 0;

/// Limit on the total size of code cached across transactions. Above it, the cache is cleared.
const CODES_BYTES_MAX: usize = 16 << 20;

/// The host aborted the transaction, because its deadline passed or some state is missing.
#[derive(Debug)]
pub struct Stopped;
impl std::fmt::Display for Stopped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("stopped by the host")
    }
}
impl std::error::Error for Stopped {}
impl DBErrorMarker for Stopped {}

/// An account as reported by the host.
#[derive(Clone, Debug)]
pub struct Known {
    pub exists: bool,
    /// The account's storage is empty, so its slots need not be requested.
    pub is_bare: bool,
    /// The account has neither code nor a nonce, but creating a contract there still collides (EIP-7610).
    pub is_taken: bool,
    pub nonce: u64,
    pub balance: U256,
    pub code_hash: B256,
}
impl Known {
    /// Decode flags (1: exists, 2: empty storage, 4: creation collides), nonce (8 bytes), balance, code hash.
    pub fn read(reader: &mut Reader<'_>) -> Self {
        let flags = reader.byte();
        Known {
            exists: flags & 1 != 0,
            is_bare: flags & 2 != 0,
            is_taken: flags & 4 != 0,
            nonce: reader.number(),
            balance: reader.word(),
            code_hash: reader.hash(),
        }
    }
}

#[derive(Debug)]
pub struct Host {
    desk: Box<[u8; DESK_BYTES]>,
    /// Accounts that were requested from the host or prefetched in the message.
    pub known: AddressMap<Known>,
    codes: B256Map<Bytecode>,
    codes_bytes: usize,
    /// Work done since the last deadline check, carried across frames.
    pub work: u64,
    /// The opcode at which the most recent failing frame stopped.
    pub last_opcode: u8,
}
impl Default for Host {
    fn default() -> Self {
        let desk = Box::new([0; DESK_BYTES]);
        let (known, codes) = Default::default();
        Host { desk, known, codes, codes_bytes: 0, work: 0, last_opcode: 0 }
    }
}

impl Host {
    pub fn desk(&mut self) -> *mut u8 {
        self.desk.as_mut_ptr()
    }

    pub fn begin(&mut self, known: AddressMap<Known>) {
        self.known = known;
        if self.codes_bytes > CODES_BYTES_MAX {
            self.codes.clear();
            self.codes_bytes = 0;
        }
    }

    pub fn look_at_clock(&mut self) -> Result<(), Stopped> {
        self.ask(&[], ask_clock).map(|_| ())
    }

    /// Run a precompile on the host. Return the gas left and the output, or None if it failed.
    pub fn precompile(&mut self, number: u16, gas: u64, input: &[u8]) -> Result<Option<(u64, Vec<u8>)>, Stopped> {
        let (place, size) = (input.as_ptr() as u32, input.len() as u32);
        let question = [&number.to_le_bytes()[..], &gas.to_le_bytes(), &place.to_le_bytes(), &size.to_le_bytes()];
        let mut answer = self.ask(&question, ask_precompile)?;
        if answer.byte() == 0 {
            return Ok(None);
        }
        let (left, size) = (answer.number(), answer.size());
        Ok(Some((left, self.fetch(size)?)))
    }

    fn fetch(&mut self, size: usize) -> Result<Vec<u8>, Stopped> {
        let mut found = vec![0; size];
        if size > 0 {
            self.ask(&[&(found.as_mut_ptr() as u32).to_le_bytes()], ask_fetch)?;
        }
        Ok(found)
    }

    fn ask(&mut self, question: &[&[u8]], host: unsafe extern "C" fn()) -> Result<Reader<'_>, Stopped> {
        let mut at = 1;
        for part in question {
            self.desk[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        // SAFETY: the host writes only to the exchange buffer and to the pointer passed to `fetch`. The barrier is needed
        // because the compiler cannot see those writes.
        unsafe { host() };
        let desk = std::hint::black_box(&self.desk[..]);
        if desk[0] == GO_ON { Ok(Reader(&desk[1..])) } else { Err(Stopped) }
    }

    fn code(&mut self, hash: B256) -> Result<Bytecode, Stopped> {
        if hash == KECCAK_EMPTY {
            return Ok(Bytecode::default());
        }
        if let Some(code) = self.codes.get(&hash) {
            return Ok(code.clone());
        }
        let size = self.ask(&[&hash[..]], ask_code)?.size();
        let code = Bytecode::new_raw(self.fetch(size)?.into());
        self.codes_bytes += size + size / 8;
        self.codes.insert(hash, code.clone());
        Ok(code)
    }
}

impl Database for Host {
    type Error = Stopped;

    fn basic(&mut self, address: Address) -> Result<Option<AccountInfo>, Stopped> {
        let known = match self.known.get(&address) {
            Some(known) => known.clone(),
            None => {
                let known = Known::read(&mut self.ask(&[&address[..]], ask_account)?);
                self.known.insert(address, known.clone());
                known
            }
        };
        if !known.exists {
            return Ok(None);
        }
        let Known { nonce, balance, code_hash, .. } = known;
        // Otherwise the code is requested only when it is run or read, as a partial state may lack unused code.
        let code = if code_hash == KECCAK_EMPTY { Some(Bytecode::default()) } else { self.codes.get(&code_hash).cloned() };
        Ok(Some(AccountInfo { balance, nonce, code_hash, code, account_id: None }))
    }

    fn code_by_hash(&mut self, hash: B256) -> Result<Bytecode, Stopped> {
        self.code(hash)
    }

    fn storage(&mut self, address: Address, slot: StorageKey) -> Result<StorageValue, Stopped> {
        if self.known.get(&address).is_some_and(|known| known.is_bare) {
            return Ok(U256::ZERO);
        }
        Ok(self.ask(&[&address[..], &slot.to_be_bytes::<32>()], ask_slot)?.word())
    }

    fn block_hash(&mut self, number: u64) -> Result<B256, Stopped> {
        Ok(self.ask(&[&number.to_le_bytes()], ask_block_hash)?.hash())
    }
}
