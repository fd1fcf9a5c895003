//! The call trace that the host can request, from which it builds the output of geth's callTracer.
//!
//! Only simple executions are traced. If a call fails other than by reverting, a contract self-destructs, or the
//! trace grows too large, the trace is discarded and the host re-executes the transaction on its interpreter.

use crate::{Environment, message};
use revm::{
    context_interface::{ContextTr, JournalTr},
    handler::FrameResult,
    interpreter::{
        CallScheme, CreateScheme, FrameInput, InstructionResult, InterpreterAction, interpreter_action::FrameInit,
    },
    primitives::{Address, U256},
};

const TRACE_BYTES_MAX: usize = 16 << 20;
const ENTER: u8 = 0;
const LEAVE: u8 = 1;
const LOG: u8 = 2;

#[derive(Default)]
pub struct CallTracer {
    /// The encoded trace; None if it was not requested or has been discarded.
    trace: Option<Vec<u8>>,
    logs: usize,
}

impl CallTracer {
    pub fn begin(&mut self, is_wanted: bool) {
        *self = CallTracer { trace: is_wanted.then(Vec::new), logs: 0 };
    }

    /// Return the encoded trace, which is empty if there is none.
    pub fn trace(&self) -> &[u8] {
        self.trace.as_deref().unwrap_or_default()
    }

    /// Record the start of a call: opcode, caller, callee, gas, value, input.
    pub fn enter(&mut self, frame: &FrameInit, environment: &mut Environment) {
        let Some(trace) = &mut self.trace else { return };
        let mut head = |opcode: u8, from: Address, to: Address, gas: u64, value: U256| {
            trace.extend([ENTER, opcode]);
            trace.extend(from);
            trace.extend(to);
            trace.extend(gas.to_le_bytes());
            trace.extend(value.to_be_bytes::<32>());
        };
        match &frame.frame_input {
            FrameInput::Call(call) => {
                let (opcode, from) = match call.scheme {
                    CallScheme::Call => (0xf1, call.caller),
                    CallScheme::CallCode => (0xf2, call.caller),
                    CallScheme::DelegateCall => (0xf4, call.target_address),
                    CallScheme::StaticCall => (0xfa, call.caller),
                };
                head(opcode, from, call.bytecode_address, call.gas_limit, call.value.get());
                message::blob(trace, &call.input.as_bytes_local(&environment.local));
            }
            FrameInput::Create(create) => {
                let opcode = if matches!(create.scheme(), CreateScheme::Create2 { .. }) { 0xf5 } else { 0xf0 };
                let nonce = environment.journal_mut().load_account(create.caller()).map_or(0, |it| it.info.nonce);
                head(opcode, create.caller(), create.created_address(nonce), create.gas_limit(), create.value());
                message::blob(trace, create.init_code());
            }
            FrameInput::Empty => {}
        }
        self.discard_if(false);
    }

    /// Record the end of a call: whether it reverted, gas used, output.
    pub fn leave(&mut self, result: &FrameResult, environment: &Environment) {
        self.logs = environment.journaled_state.inner.logs.len();
        let Some(trace) = &mut self.trace else { return };
        let (ended, gas) = (result.instruction_result(), result.gas());
        trace.extend([LEAVE, u8::from(!ended.is_ok())]);
        trace.extend((gas.limit() - gas.remaining()).to_le_bytes());
        message::blob(trace, result.output().data());
        self.discard_if(!ended.is_ok() && ended != InstructionResult::Revert);
    }

    /// Record the logs that a frame emitted since it last resumed, encoded as in the result.
    pub fn record_logs(&mut self, action: &InterpreterAction, environment: &Environment) {
        let Some(trace) = &mut self.trace else { return };
        let logs = &environment.journaled_state.inner.logs;
        for log in &logs[self.logs.min(logs.len())..] {
            trace.push(LOG);
            message::log(trace, log);
        }
        self.logs = logs.len();
        let is_destroyed = matches!(action, InterpreterAction::Return(it) if it.result == InstructionResult::SelfDestruct);
        self.discard_if(is_destroyed);
    }

    fn discard_if(&mut self, is_unsupported: bool) {
        if is_unsupported || self.trace().len() > TRACE_BYTES_MAX {
            self.trace = None;
        }
    }
}
