//! Precompiles. Cheap ones run here, because calling the host would take longer than the work. Curve and big-number
//! operations run on the host, which has native code for them and enforces each fork's limits.

use crate::{
    Environment, blake2f, bn254,
    host::{Host, Aborted},
};
use ripemd::{Digest, Ripemd160};
use revm::{
    context_interface::context::ContextError,
    handler::PrecompileProvider,
    interpreter::{CallInputs, Gas, InstructionResult, InterpreterResult},
    precompile::u64_to_address,
    primitives::{Address, AddressSet, Bytes, hardfork::SpecId},
};
use sha2::Sha256;

const SHA256: u16 = 2;
const RIPEMD160: u16 = 3;
const IDENTITY: u16 = 4;
const BN254_ADD: u16 = 6;
const BLAKE2F: u16 = 9;
const P256_VERIFY: u64 = 0x100;

/// The active precompiles. The host encodes them as the highest consecutive address, plus `P256_VERIFY` if present.
#[derive(Default)]
pub struct Precompiles {
    selection: u16,
    pub addresses: AddressSet,
}

impl Precompiles {
    pub fn is_selected(&self, selection: u16) -> bool {
        self.selection == selection
    }

    pub fn select(&mut self, selection: u16) {
        self.selection = selection;
        self.addresses = (1..=u64::from(selection & 0xff)).map(u64_to_address).collect();
        if u64::from(selection) & P256_VERIFY != 0 {
            self.addresses.insert(u64_to_address(P256_VERIFY));
        }
    }
}

impl PrecompileProvider<Environment> for Precompiles {
    type Output = InterpreterResult;

    fn set_spec(&mut self, _: SpecId) -> bool {
        false
    }

    fn run(&mut self, environment: &mut Environment, inputs: &CallInputs) -> Result<Option<InterpreterResult>, String> {
        let address = inputs.bytecode_address;
        if address[..18] != [0; 18] || !self.addresses.contains(&address) {
            return Ok(None);
        }
        let number = u16::from_be_bytes([address[18], address[19]]);
        let input = inputs.input.as_bytes_local(&environment.local);
        let host = &mut environment.journaled_state.database;
        let found = match run_native(number, inputs.gas_limit, &input, host) {
            Ok(None) => host.precompile(number, inputs.gas_limit, &input),
            Ok(Some(found)) => Ok(found),
            Err(aborted) => Err(aborted),
        };
        drop(input);
        let found = found.unwrap_or_else(|aborted| {
            environment.error = Err(ContextError::Db(aborted));
            None
        });
        let mut gas = Gas::new(inputs.gas_limit);
        let (result, output) = match found {
            Some((left, output)) => {
                gas.set_remaining(left);
                (InstructionResult::Return, output.into())
            }
            None => {
                gas.spend_all();
                (InstructionResult::PrecompileError, Bytes::new())
            }
        };
        Ok(Some(InterpreterResult { result, gas, output }))
    }

    fn warm_addresses(&self) -> &AddressSet {
        &self.addresses
    }

    fn contains(&self, address: &Address) -> bool {
        self.addresses.contains(address)
    }
}

type Output = Option<(u64, Vec<u8>)>;

/// Return gas left and output. The inner None means that the call failed; the outer None that the host must run it.
fn run_native(number: u16, gas: u64, input: &[u8], host: &mut Host) -> Result<Option<Output>, Aborted> {
    let words = (input.len() as u64).div_ceil(32);
    let paid = |price: u64, run: &dyn Fn() -> Vec<u8>| gas.checked_sub(price).map(|left| (left, run()));
    Ok(Some(match number {
        SHA256 => paid(60 + 12 * words, &|| Sha256::digest(input).to_vec()),
        RIPEMD160 => paid(600 + 120 * words, &|| [&[0; 12][..], &Ripemd160::digest(input)].concat()),
        IDENTITY => paid(15 + 3 * words, &|| input.to_vec()),
        BN254_ADD => gas.checked_sub(150).and_then(|left| Some((left, bn254::add(input)?))),
        BLAKE2F => match gas.checked_sub(blake2f::rounds(input).unwrap_or(u64::MAX)) {
            Some(left) => Some((left, blake2f::run(input, host)?)),
            None => None,
        },
        _ => return Ok(None),
    }))
}
