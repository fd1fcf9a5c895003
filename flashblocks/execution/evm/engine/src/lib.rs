//! Runs the code of one transaction on revm, against state that the host holds.
//!
//! The host handles everything before execution (checks, fees, nonce, delegations) and after it (refunds, fees).
//! It writes a message into the buffer, calls `run`, and reads the result; `message.rs` defines both formats. State
//! that the message lacks is requested from the host during execution; see `host.rs`.

mod blake2f;
mod bn254;
mod dispatch;
mod fastlz;
mod host;
mod keccak;
mod message;
mod precompiles;
mod trace;

use host::{Host, Aborted};
use message::{Message, Reader, Target};
use precompiles::Precompiles;
use revm::{
    Context, Database,
    context::{BlockEnv, CfgEnv, Journal, LocalContext, TxEnv},
    context_interface::{ContextTr, FrameStack, JournalTr, LocalContextTr, context::ContextError},
    handler::{EthFrame, FrameResult, ItemOrResult},
    interpreter::{
        CallInput, CallInputs, CallScheme, CallValue, CreateInputs, CreateScheme, FrameInput, GasTable,
        InstructionResult, SharedMemory, instructions::gas_table_spec, interpreter_action::FrameInit,
    },
    primitives::{Address, constants::CALL_STACK_LIMIT, hardfork::SpecId},
};
use trace::Tracer;

/// The context that instructions can access.
pub type Environment = Context<BlockEnv, TxEnv, CfgEnv, Host, Journal<Host>, (), LocalContext>;

/// An EVM instance, with the analysed code and frame storage that it reuses across transactions.
pub struct Engine {
    environment: Environment,
    frames: FrameStack<EthFrame>,
    precompiles: Precompiles,
    tracer: Tracer,
    gas_table: GasTable,
    input: Vec<u8>,
    output: Vec<u8>,
}

static PANIC_MESSAGE: std::sync::Mutex<String> = std::sync::Mutex::new(String::new());

/// Return the last panic message as a pointer (upper 32 bits) and length (lower 32 bits).
#[unsafe(no_mangle)]
pub extern "C" fn panic_message() -> u64 {
    let text = PANIC_MESSAGE.lock().unwrap();
    (text.as_ptr() as u64) << 32 | text.len() as u64
}

/// Create an EVM instance. The host keeps the returned pointer.
#[unsafe(no_mangle)]
pub extern "C" fn create() -> *mut Engine {
    std::panic::set_hook(Box::new(|panic| *PANIC_MESSAGE.lock().unwrap() = panic.to_string()));
    let spec = SpecId::CANCUN;
    Box::into_raw(Box::new(Engine {
        environment: Context::new(Host::default(), spec),
        frames: FrameStack::new_prealloc(8),
        precompiles: Precompiles::default(),
        tracer: Tracer::default(),
        gas_table: gas_table_spec(spec),
        input: Vec::new(),
        output: Vec::new(),
    }))
}

/// Reserve the buffer for messages of up to `size` bytes and return its address.
///
/// # Safety
/// `engine` must be a pointer returned by `create`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn reserve_input(engine: *mut Engine, size: usize) -> *mut u8 {
    let engine = unsafe { &mut *engine };
    engine.input.resize(size.max(engine.input.len()), 0);
    engine.input.as_mut_ptr()
}

/// Return the address of the exchange buffer for host requests and responses.
///
/// # Safety
/// `engine` must be a pointer returned by `create`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn exchange_buffer(engine: *mut Engine) -> *mut u8 {
    unsafe { &mut *engine }.environment.journaled_state.database.exchange_buffer()
}

/// Run the message in the first `size` bytes of the buffer. Return the result's pointer (upper 32 bits) and length
/// (lower 32 bits). If the host aborted the transaction, the result has only the trace so far.
///
/// # Safety
/// `engine` must be a pointer returned by `create`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn run(engine: *mut Engine, size: usize) -> u64 {
    let engine = unsafe { &mut *engine };
    let input = std::mem::take(&mut engine.input);
    engine.output.clear();
    let ended = engine.execute(Message::read(&mut Reader(&input[..size])));
    message::blob(&mut engine.output, engine.tracer.trace());
    if let Ok(result) = ended {
        message::write(&mut engine.output, &result, &mut engine.environment);
    }
    engine.input = input;
    engine.environment.journaled_state.finalize();
    engine.environment.local.clear();
    engine.environment.error = Ok(());
    engine.frames.clear();
    (engine.output.as_ptr() as u64) << 32 | engine.output.len() as u64
}

/// Return the FastLZ-compressed size of the first `size` bytes of the buffer; see `fastlz.rs`.
///
/// # Safety
/// `engine` must be a pointer returned by `create`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fastlz_size(engine: *mut Engine, size: usize) -> usize {
    fastlz::size(&unsafe { &*engine }.input[..size])
}

impl Engine {
    fn execute(&mut self, mut message: Message) -> Result<FrameResult, ContextError<Aborted>> {
        self.prepare(&mut message);
        self.tracer.begin(message.trace_details);
        let first = self.first_frame(message)?;
        self.run_frames(first)
    }

    fn prepare(&mut self, message: &mut Message) {
        let Engine { environment, precompiles, gas_table, .. } = self;
        if environment.cfg.spec != message.spec || !precompiles.is_selected(message.precompiles) {
            environment.cfg.set_spec_and_mainnet_gas_params(message.spec);
            *gas_table = gas_table_spec(message.spec);
            precompiles.select(message.precompiles);
            environment.journaled_state.warm_precompiles(&precompiles.addresses);
        }
        environment.cfg.chain_id = message.chain_id;
        environment.block = message.block.clone();
        environment.tx.caller = message.origin;
        environment.tx.gas_price = message.gas_price;
        let journal = &mut environment.journaled_state;
        journal.set_spec_id(message.spec);
        journal.warm_coinbase_account(message.block.beneficiary);
        journal.warm_access_list(message.warm.clone());
        journal.database.begin(std::mem::take(&mut message.known), message.keeps_slots);
    }

    fn first_frame(&mut self, message: Message) -> Result<FrameInit, Aborted> {
        let memory = SharedMemory::new_with_buffer(self.environment.local().shared_memory_buffer().clone());
        let journal = &mut self.environment.journaled_state;
        let (caller, value, gas_limit) = (message.origin, message.value, message.gas);
        journal.load_account(caller)?;
        let frame_input = match message.target {
            Target::Call { to, code_address } => {
                journal.load_account(to)?;
                let code = &journal.load_account_with_code(code_address)?.info;
                let known_bytecode = (code.code_hash, code.code.clone().unwrap_or_default());
                FrameInput::Call(Box::new(CallInputs {
                    input: CallInput::Bytes(message.data),
                    return_memory_offset: 0..0,
                    gas_limit,
                    reservoir: 0,
                    bytecode_address: to,
                    known_bytecode,
                    target_address: to,
                    caller,
                    value: CallValue::Transfer(value),
                    scheme: CallScheme::Call,
                    is_static: false,
                    charged_new_account_state_gas: false,
                }))
            }
            Target::Create { address } => {
                let scheme = CreateScheme::Custom { address };
                FrameInput::Create(Box::new(CreateInputs::new(caller, scheme, value, message.data, gas_limit, 0)))
            }
        };
        Ok(FrameInit { depth: 0, memory, frame_input })
    }

    /// Run revm's frame loop (`Handler::run_exec_loop`) with this crate's instruction dispatch.
    fn run_frames(&mut self, first: FrameInit) -> Result<FrameResult, ContextError<Aborted>> {
        let Engine { environment, frames, precompiles, tracer, gas_table, .. } = self;
        let mut next = first;
        loop {
            tracer.enter(&next, environment);
            let colliding = mark_collision(&next, environment)?;
            let payment = match &next.frame_input {
                FrameInput::Call(call) => call.transfer_value().map(|value| (call.caller, value)),
                _ => None,
            };
            let is_first = frames.index().is_none();
            let place = if is_first { frames.start_init() } else { frames.get_next() };
            let mut result = match EthFrame::init_with_context(place, environment, precompiles, next)? {
                ItemOrResult::Item(token) => {
                    // SAFETY: the token belongs to the frame slot that was just requested.
                    unsafe { if is_first { frames.end_init(token) } else { frames.push(token) } };
                    if let Some(contract) = frames.get().data.created_address() {
                        tracer.start_creation(contract);
                    }
                    None
                }
                ItemOrResult::Result(result) => Some(result),
            };
            if let Some(account) = colliding.and_then(|address| environment.journaled_state.state.get_mut(&address)) {
                account.info.nonce = 0;
            }
            if let (Some((payer, value)), Some(InstructionResult::OverflowPayment)) =
                (payment, result.as_ref().map(FrameResult::instruction_result))
            {
                // revm debits the payer without a journal entry before it finds that the payee's balance overflows.
                environment.journaled_state.state.get_mut(&payer).expect("it was loaded").info.balance += value;
            }
            next = loop {
                if let Some(result) = result.take() {
                    tracer.leave(&result, environment);
                    if frames.index().is_none() {
                        return Ok(result);
                    }
                    frames.get().return_result::<_, ContextError<Aborted>>(environment, result)?;
                }
                let frame = frames.get();
                let action = dispatch::run(&mut frame.interpreter, gas_table, environment, tracer);
                std::mem::replace(&mut environment.error, Ok(()))?;
                tracer.suspend(&action, frame.interpreter.input.target_address, environment);
                match frame.process_next_action::<_, ContextError<Aborted>>(environment, action)? {
                    ItemOrResult::Item(init) => break init,
                    ItemOrResult::Result(finished) => {
                        frames.pop();
                        result = Some(finished);
                    }
                }
            };
        }
    }
}

/// Enforce EIP-7610: creating a contract at an address with storage fails. revm checks only code and nonce, so such an
/// account gets a temporary nonce until that check has run.
fn mark_collision(frame: &FrameInit, environment: &mut Environment) -> Result<Option<Address>, Aborted> {
    let FrameInput::Create(create) = &frame.frame_input else { return Ok(None) };
    let journal = &mut environment.journaled_state;
    let caller = &journal.load_account(create.caller())?.info;
    if frame.depth > CALL_STACK_LIMIT as usize || caller.balance < create.value() {
        return Ok(None); // the creation does not start
    }
    let address = create.created_address(caller.nonce);
    journal.database.basic(address)?;
    if !journal.database.known[&address].create_collides {
        return Ok(None);
    }
    journal.load_account(address)?;
    journal.state.get_mut(&address).expect("it was loaded").info.nonce = 1;
    Ok(Some(address))
}
