//! The trace that the host can request: either the calls, for geth's callTracer, or the accesses, for prestateTracer.
//!
//! A trace holds only facts. The host derives geth's error messages from them, with its interpreter's rules.

use crate::{Environment, message};
use revm::{
    bytecode::opcode::*,
    context_interface::{ContextTr, JournalTr},
    handler::FrameResult,
    interpreter::{
        CallScheme, CreateScheme, FrameInput, InstructionResult, Interpreter, InterpreterAction,
        interpreter::EthInterpreter,
        interpreter_action::FrameInit,
        interpreter_types::{InputsTr, LegacyBytecode, ReturnData, RuntimeFlag},
    },
    primitives::{Address, HashSet, U256},
};

const TRACE_BYTES_MAX: usize = 16 << 20;
const OPERANDS_MAX: usize = 7;

// What to record. These bits are among the message's flags.
const TOP_CALL: u8 = 2;
const SUBCALLS: u8 = 8;
const LOGS: u8 = 16;
const ACCESSES: u8 = 32;
pub const DETAILS: u8 = TOP_CALL | SUBCALLS | LOGS | ACCESSES;

// The events of a trace of calls.
const ENTER: u8 = 0;
const LEAVE: u8 = 1;
const LOG: u8 = 2;
const FAILURE: u8 = 3;
const SUBCALL_LOGS: u8 = 4;
/// The only byte of a trace for which the host must use its interpreter.
const DISCARDED: u8 = 5;

// How a call can end, besides the codes of `message::reason`.
const TOO_DEEP: u8 = 11;
const OUT_OF_FUNDS: u8 = 12;
const PRECOMPILE_FAILED: u8 = 13;

/// An opcode that stands for the kind of access, an account, and a slot. A trace of accesses has each one once.
type Access = (u8, Address, U256);
const ACCESS_BYTES: usize = 53;

/// Return how many operands to save before an instruction runs.
///
/// An instruction for which this is 0 accesses no state, and fails without changing the stack or charging dynamic gas.
pub const fn saved_operands(opcode: u8) -> usize {
    match opcode {
        BALANCE | EXTCODESIZE | EXTCODEHASH | MLOAD | SLOAD | JUMP | SELFDESTRUCT => 1,
        EXP | KECCAK256 | MSTORE | MSTORE8 | SSTORE | JUMPI | LOG0..=LOG4 | RETURN | REVERT => 2,
        CALLDATACOPY | CODECOPY | RETURNDATACOPY | MCOPY | CREATE | CREATE2 => 3,
        EXTCODECOPY => 4,
        DELEGATECALL | STATICCALL => 6,
        CALL | CALLCODE => OPERANDS_MAX,
        _ => 0,
    }
}

/// A frame before its latest saved instruction, but after the static gas. The top of the stack is the first operand.
#[derive(Default)]
struct Step {
    gas: u64,
    stack_height: usize,
    operands: [U256; OPERANDS_MAX],
    /// The contract's balance, if the instruction is SELFDESTRUCT.
    balance: U256,
    /// The access, if the instruction is the first to make it.
    new_access: Option<Access>,
}

#[derive(Default)]
pub struct Tracer {
    details: u8,
    trace: Vec<u8>,
    /// The number of calls that have been entered and not left.
    depth: usize,
    /// The number of the journal's logs that the trace accounts for.
    logs: usize,
    step: Step,
    accesses: HashSet<Access>,
}

impl Tracer {
    pub fn begin(&mut self, details: u8) {
        if details != 0 || !self.trace.is_empty() {
            *self = Tracer::default();
        }
        self.details = details;
    }

    pub fn is_active(&self) -> bool {
        self.details != 0
    }

    /// Return the encoded trace, which is empty if none was requested.
    pub fn trace(&self) -> &[u8] {
        &self.trace
    }

    fn wants(&self, detail: u8) -> bool {
        self.details & detail != 0
    }

    fn records_current_call(&self) -> bool {
        self.wants(if self.depth == 1 { TOP_CALL } else { SUBCALLS })
    }

    /// Record the start of a call: opcode, caller, callee, gas, value, input.
    pub fn enter(&mut self, frame: &FrameInit, environment: &mut Environment) {
        if !self.is_active() {
            return;
        }
        self.depth += 1;
        if !self.records_current_call() {
            return;
        }
        match &frame.frame_input {
            FrameInput::Call(call) => {
                let (opcode, from) = match call.scheme {
                    CallScheme::Call => (CALL, call.caller),
                    CallScheme::CallCode => (CALLCODE, call.caller),
                    CallScheme::DelegateCall => (DELEGATECALL, call.target_address),
                    CallScheme::StaticCall => (STATICCALL, call.caller),
                };
                let input = call.input.as_bytes_local(&environment.local);
                self.write_enter(opcode, from, call.bytecode_address, call.gas_limit, call.value.get(), &input);
            }
            FrameInput::Create(create) => {
                let opcode = if matches!(create.scheme(), CreateScheme::Create2 { .. }) { CREATE2 } else { CREATE };
                let nonce = environment.journal_mut().load_account(create.caller()).map_or(0, |it| it.info.nonce);
                let to = create.created_address(nonce);
                self.write_enter(opcode, create.caller(), to, create.gas_limit(), create.value(), create.init_code());
            }
            FrameInput::Empty => {}
        }
        self.discard_if(false);
    }

    /// Record that the initcode of `contract` is about to run.
    pub fn start_creation(&mut self, contract: Address) {
        if self.wants(ACCESSES) {
            self.write_access((CREATE, contract, U256::ZERO));
        }
    }

    /// Record the end of a call: outcome, gas used, output. Of a sub-call that is omitted, record the number of logs.
    pub fn leave(&mut self, result: &FrameResult, environment: &Environment) {
        if !self.is_active() {
            return;
        }
        let (ended, gas) = (result.instruction_result(), result.gas());
        let logs = environment.journaled_state.inner.logs.len();
        if self.records_current_call() {
            let outcome = match ended {
                InstructionResult::CallTooDeep => TOO_DEEP,
                InstructionResult::OutOfFunds => OUT_OF_FUNDS,
                InstructionResult::PrecompileError => PRECOMPILE_FAILED,
                _ => message::reason(ended),
            };
            let gas_used = gas.limit() - if ended.is_halt() { 0 } else { gas.remaining() };
            // A halt has an output only if that is a creation's code, which was rejected.
            self.write_leave(outcome, gas_used, result.output().data());
            self.logs = logs;
        } else if self.depth == 2 && self.wants(LOGS) && logs > self.logs {
            self.trace.push(SUBCALL_LOGS);
            message::count(&mut self.trace, logs - self.logs);
            self.logs = logs;
        }
        self.depth -= 1;
        // Only an edited state has a balance or a nonce that can overflow.
        let nonce_overflows = ended.is_ok() && matches!(result, FrameResult::Create(it) if it.address.is_none());
        self.discard_if(nonce_overflows || ended == InstructionResult::OverflowPayment);
    }

    /// Save the operands of an instruction that is about to run, and record its access.
    #[inline(never)]
    pub fn before_step(&mut self, opcode: u8, interpreter: &Interpreter<EthInterpreter>, environment: &Environment) {
        self.save_step(opcode, interpreter);
        let (contract, [first, second, ..]) = (interpreter.input.target_address(), &self.step.operands);
        if opcode == SELFDESTRUCT {
            self.step.balance = environment.journaled_state.inner.state[&contract].info.balance;
        }
        if !self.wants(ACCESSES) || self.step.stack_height < saved_operands(opcode) {
            return;
        }
        let access = match opcode {
            SLOAD | SSTORE => (SLOAD, contract, *first),
            BALANCE | EXTCODESIZE | EXTCODECOPY | EXTCODEHASH | SELFDESTRUCT => (BALANCE, address(first), U256::ZERO),
            CALL | CALLCODE | DELEGATECALL | STATICCALL => (CALL, address(second), U256::ZERO),
            _ => return,
        };
        self.step.new_access = self.write_access(access).then_some(access);
    }

    fn save_step(&mut self, opcode: u8, interpreter: &Interpreter<EthInterpreter>) {
        let (step, stack) = (&mut self.step, interpreter.stack.data());
        step.gas = interpreter.gas.remaining();
        step.stack_height = stack.len();
        step.new_access = None;
        for (saved, word) in step.operands[..saved_operands(opcode)].iter_mut().zip(stack.iter().rev()) {
            *saved = *word;
        }
    }

    /// Withdraw the access of a failed instruction, or record the frame as that instruction found it: opcode, whether
    /// the frame is static, whether the first operand points at a JUMPDEST byte, gas, stack height, size of the return
    /// data, operands.
    #[inline(never)]
    pub fn fail_step(&mut self, opcode: u8, static_gas: u64, interpreter: &Interpreter<EthInterpreter>) {
        let lacked_static_gas = interpreter.gas.remaining().checked_add(static_gas).is_none(); // the charge wraps
        if lacked_static_gas || saved_operands(opcode) == 0 {
            self.save_step(opcode, interpreter);
        }
        if let Some(access) = self.step.new_access.take() {
            self.accesses.remove(&access);
            self.trace.truncate(self.trace.len() - ACCESS_BYTES);
        }
        if !self.records_current_call() {
            return;
        }
        let Tracer { trace, step, .. } = self;
        let code = interpreter.bytecode.bytecode_slice();
        let is_jumpdest = code.get(step.operands[0].saturating_to::<usize>()) == Some(&JUMPDEST);
        trace.extend([FAILURE, opcode, interpreter.runtime_flag.is_static().into(), is_jumpdest.into()]);
        trace.extend(step.gas.wrapping_add(static_gas).to_le_bytes());
        message::count(trace, step.stack_height);
        message::count(trace, interpreter.return_data.buffer().len());
        let operands = &step.operands[..saved_operands(opcode).min(step.stack_height)];
        message::count(trace, 32 * operands.len());
        operands.iter().for_each(|word| trace.extend(word.to_be_bytes::<32>()));
    }

    /// Record what a frame did since it last resumed: its logs, encoded as in the result, and its self-destruct.
    pub fn suspend(&mut self, action: &InterpreterAction, contract: Address, environment: &Environment) {
        if self.wants(LOGS) && self.records_current_call() {
            let logs = &environment.journaled_state.inner.logs;
            for log in &logs[self.logs..] {
                self.trace.push(LOG);
                message::log(&mut self.trace, log);
            }
            self.logs = logs.len();
        }
        if matches!(action, InterpreterAction::Return(it) if it.result == InstructionResult::SelfDestruct) {
            if self.wants(SUBCALLS) {
                self.write_enter(SELFDESTRUCT, contract, address(&self.step.operands[0]), 0, self.step.balance, &[]);
                self.write_leave(0, 0, &[]);
            } else if self.wants(ACCESSES) {
                self.write_access((SELFDESTRUCT, contract, U256::ZERO));
            }
        }
    }

    fn write_enter(&mut self, opcode: u8, from: Address, to: Address, gas: u64, value: U256, input: &[u8]) {
        self.trace.extend([ENTER, opcode]);
        self.trace.extend(from);
        self.trace.extend(to);
        self.trace.extend(gas.to_le_bytes());
        self.trace.extend(value.to_be_bytes::<32>());
        message::blob(&mut self.trace, input);
    }

    fn write_leave(&mut self, outcome: u8, gas_used: u64, output: &[u8]) {
        self.trace.extend([LEAVE, outcome]);
        self.trace.extend(gas_used.to_le_bytes());
        message::blob(&mut self.trace, output);
    }

    /// Record an access unless the trace has it, and return whether it was new.
    fn write_access(&mut self, access: Access) -> bool {
        let is_new = self.accesses.insert(access);
        if is_new {
            self.trace.push(access.0);
            self.trace.extend(access.1);
            self.trace.extend(access.2.to_be_bytes::<32>());
        }
        is_new
    }

    fn discard_if(&mut self, is_unsupported: bool) {
        if is_unsupported || self.trace.len() > TRACE_BYTES_MAX {
            self.details = 0;
            self.trace = vec![DISCARDED];
        }
    }
}

fn address(word: &U256) -> Address {
    Address::from_word(word.to_be_bytes::<32>().into())
}
