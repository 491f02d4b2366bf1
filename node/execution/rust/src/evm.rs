//! revm, extended with EIP-7610: no contract can be created at an address with storage.
//!
//! revm treats an address as free if it has neither a nonce nor code. No transaction
//! can leave storage at such an address, but a genesis or a test can. `Machine`
//! delegates to revm except for the start of a contract creation, precompiles moved by
//! state overrides, the KECCAK256 opcode, balances that would overflow, the notes of
//! `observed`, and the checks of a CPU time budget.
//!
//! There is a single `Machine` type for all states and inspectors, because compiling
//! revm once per type took a fifth of the build time.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use alloy_primitives::{Address, Bytes, U256};
use revm::bytecode::opcode::{KECCAK256, SELFDESTRUCT};
use revm::context::{BlockEnv, ContextSetters, ContextTr, Evm, FrameStack, TxEnv};
use revm::context_interface::JournalTr;
use revm::context_interface::context::ContextError;
use revm::context_interface::result::{
    EVMError, ExecResultAndState, ExecutionResult, HaltReason, InvalidTransaction,
};
use revm::handler::evm::{ContextDbError, FrameInitResult, FrameTr};
use revm::handler::instructions::EthInstructions;
use revm::handler::{
    EthFrame, EthPrecompiles, EvmTr, FrameInitOrResult, FrameResult, Handler,
    ItemOrResult, MainnetHandler, PrecompileProvider, SystemCallTx,
    precompile_output_to_interpreter_result,
};
use revm::inspector::{InspectEvm, InspectorEvmTr, InspectorHandler};
use revm::interpreter::instructions::{host, system};
use revm::interpreter::interpreter::EthInterpreter;
use revm::interpreter::interpreter_types::LoopControl;
use revm::interpreter::{
    CallInputs, FrameInput, Host, Instruction, InstructionContext,
    InstructionExecResult, InterpreterResult, gas, interpreter_action::FrameInit,
    popn_top,
};
use revm::primitives::AddressSet;
use revm::primitives::constants::CALL_STACK_LIMIT;
use revm::primitives::hardfork::SpecId;
use revm::state::EvmState;
use revm::{Database, ExecuteEvm, MainBuilder, SystemCallEvm};

use crate::budget::{CpuBudget, GAS_PER_CHECK};
use crate::database::{Context, StateSource};
use crate::error::Fault;
use crate::keccak::{self, hash_of_pair};
use crate::observed;
use crate::overflow;
use crate::watch::Watch;

type Instructions<'a> = EthInstructions<EthInterpreter, Context<'a>>;
type Frame = EthFrame<EthInterpreter>;
type Failure = EVMError<Fault, InvalidTransaction>;
type Inner<'a> = Evm<Context<'a>, Watch, Instructions<'a>, Precompiles, Frame>;

/// revm's precompiles, which state overrides may move to other addresses. As in geth,
/// moving one does not change which addresses are warm.
pub struct Precompiles {
    standard: EthPrecompiles,
    /// The budget of the running transaction. It is kept here because revm gives a
    /// precompile no access to the machine.
    budget: Option<CpuBudget>,
}

impl Precompiles {
    fn run_within_budget(
        &mut self,
        context: &mut Context<'_>,
        inputs: &CallInputs,
    ) -> Result<Option<InterpreterResult>, String> {
        let Some(budget) = &self.budget else {
            return self.standard.run(context, inputs);
        };
        let Some(precompile) = self.standard.precompiles.get(&inputs.bytecode_address)
        else {
            return Ok(None);
        };
        // A precompile compares its price with the gas limit before it does any work,
        // and does not otherwise depend on that limit.
        let gas = inputs.gas_limit.min(budget.max_precompile_gas());
        let output = precompile
            .execute(&inputs.input.as_bytes(context), gas, inputs.reservoir)
            .map_err(|error| error.to_string())?;
        let is_out_of_gas = output.halt_reason().is_some_and(|reason| reason.is_oog());
        if is_out_of_gas && gas < inputs.gas_limit {
            return Err(budget.timeout_message());
        }
        budget.check()?;
        Ok(Some(precompile_output_to_interpreter_result(output, inputs.gas_limit)))
    }
}

impl<'a> PrecompileProvider<Context<'a>> for Precompiles {
    type Output = InterpreterResult;

    fn set_spec(&mut self, spec: SpecId) -> bool {
        PrecompileProvider::<Context<'a>>::set_spec(&mut self.standard, spec)
    }

    fn run(
        &mut self,
        context: &mut Context<'a>,
        inputs: &CallInputs,
    ) -> Result<Option<InterpreterResult>, String> {
        let called = inputs.bytecode_address;
        let at = context.journaled_state.database.precompile_at(called);
        if at == called {
            return self.run_within_budget(context, inputs);
        }
        let moved = CallInputs { bytecode_address: at, ..inputs.clone() };
        self.run_within_budget(context, &moved)
    }

    fn warm_addresses(&self) -> &AddressSet {
        self.standard.warm_addresses()
    }
}

/// Implements KECCAK256, falling back to revm's version if memory must be expanded.
fn hash_memory(
    context: InstructionContext<'_, Context<'_>, EthInterpreter>,
) -> InstructionExecResult {
    let interpreter = &mut *context.interpreter;
    let Some([length, offset]) = interpreter.stack.data().last_chunk() else {
        return system::keccak256(context);
    };
    let [length, offset] = [length, offset].map(U256::saturating_to::<usize>);
    let range = offset..offset.saturating_add(length);
    if range.end > interpreter.memory.len() {
        return system::keccak256(context);
    }
    popn_top!([_offset], top, interpreter);
    gas!(interpreter, context.host.gas_params().keccak256_cost(length));
    let input = &interpreter.memory.context_memory()[range];
    *top = input.try_into().map_or_else(|_| keccak::hash(input), hash_of_pair).into();
    Ok(())
}

/// An EVM over a state.
pub struct Machine<'a> {
    evm: Inner<'a>,
    checks_overflow: bool,
}

impl<'a> Machine<'a> {
    /// Creates a machine. `watch` is only called in inspected runs.
    pub fn new(context: Context<'a>, watch: Watch) -> Self {
        let mut machine = context.build_mainnet_with_inspector(watch);
        machine.instruction.instruction_table_mut()[usize::from(KECCAK256)] =
            Instruction::new(hash_memory);
        machine.instruction.instruction_table_mut()[usize::from(SELFDESTRUCT)] =
            Instruction::new(overflow::selfdestruct);
        for (opcode, instruction) in observed::instructions() {
            machine.instruction.instruction_table_mut()[usize::from(opcode)] =
                instruction;
        }
        let precompiles =
            Precompiles { standard: machine.precompiles.clone(), budget: None };
        Self { evm: machine.with_precompiles(precompiles), checks_overflow: true }
    }

    /// Runs a transaction like `transact_one`, but aborts it with a timeout error once
    /// it has used the CPU time `budget`.
    pub fn transact_within(
        &mut self,
        tx: TxEnv,
        budget: Option<Duration>,
    ) -> Result<ExecutionResult<HaltReason>, Failure> {
        self.evm.precompiles.budget = budget.map(CpuBudget::start);
        let result = self.transact_one(tx);
        self.evm.precompiles.budget = None;
        result
    }

    /// Leaves overflowing balances to revm, as the blocks of earlier releases did.
    pub fn skip_overflow_checks(&mut self) {
        self.checks_overflow = false;
        self.evm.instruction.instruction_table_mut()[usize::from(SELFDESTRUCT)] =
            Instruction::new(host::selfdestruct);
    }

    /// Returns the state that this machine reads.
    pub fn source(&mut self) -> &mut (dyn StateSource<'a> + 'a) {
        &mut *self.evm.ctx.journaled_state.database
    }

    /// Returns and clears the bits of `observed`.
    pub fn take_observed(&mut self) -> u8 {
        std::mem::take(&mut self.source().state().observed)
    }

    /// Returns a creation's target address if the creation reaches the collision check
    /// and the address has storage.
    fn taken(
        &mut self,
        init: &FrameInit,
    ) -> Result<Option<Address>, ContextDbError<Context<'a>>> {
        let FrameInput::Create(inputs) = &init.frame_input else {
            return Ok(None);
        };
        let journal = &mut self.evm.ctx.journaled_state;
        let caller = journal.load_account(inputs.caller())?.info.clone();
        let address = inputs.created_address(caller.nonce);
        journal.database.basic(address)?;
        let is_reached = init.depth <= CALL_STACK_LIMIT as usize
            && caller.balance >= inputs.value()
            && caller.nonce < u64::MAX;
        if !is_reached
            || !journal.database.state().storage_only_accounts.contains(&address)
        {
            return Ok(None);
        }
        let account = journal.load_account(address)?;
        Ok((account.info.nonce == 0).then_some(address))
    }

    /// Makes a creation fail with a collision by temporarily giving the address a
    /// nonce.
    fn collided(
        &mut self,
        init: FrameInit,
        address: Address,
    ) -> Result<FrameResult, ContextDbError<Context<'a>>> {
        self.show_nonce(address, 1);
        let result = match self.evm.frame_init(init)? {
            ItemOrResult::Result(result) => result,
            ItemOrResult::Item(_) => unreachable!("an account with a nonce is taken"),
        };
        self.show_nonce(address, 0);
        Ok(result)
    }

    fn show_nonce(&mut self, address: Address, nonce: u64) {
        if let Some(account) = self.evm.ctx.journaled_state.state.get_mut(&address) {
            account.info.nonce = nonce;
        }
    }

    /// Applies EIP-161 at the end of a transaction: touched empty accounts lose their
    /// storage.
    fn forget_emptied(&mut self) {
        let journal = &mut self.evm.ctx.journaled_state;
        let (database, inner) = (&mut journal.database, &journal.inner);
        database.state().storage_only_accounts.retain(|address| {
            let account = inner.state.get(address);
            !account.is_some_and(|account| account.is_touched() && account.is_empty())
        });
    }
}

impl<'a> Deref for Machine<'a> {
    type Target = Inner<'a>;

    fn deref(&self) -> &Self::Target {
        &self.evm
    }
}

impl DerefMut for Machine<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.evm
    }
}

impl<'a> EvmTr for Machine<'a> {
    type Context = Context<'a>;
    type Instructions = Instructions<'a>;
    type Precompiles = Precompiles;
    type Frame = Frame;

    fn all(
        &self,
    ) -> (&Context<'a>, &Instructions<'a>, &Precompiles, &FrameStack<Frame>) {
        self.evm.all()
    }

    fn all_mut(
        &mut self,
    ) -> (
        &mut Context<'a>,
        &mut Instructions<'a>,
        &mut Precompiles,
        &mut FrameStack<Frame>,
    ) {
        self.evm.all_mut()
    }

    fn frame_init(
        &mut self,
        init: FrameInit,
    ) -> Result<FrameInitResult<'_, Frame>, ContextDbError<Context<'a>>> {
        if let FrameInput::Call(call) = &init.frame_input {
            let present = self.evm.precompiles.standard.precompiles;
            observed::note_call(&mut self.evm.ctx, call, present);
            if let Some(value) = call.transfer_value() {
                overflow::note_payment(&mut self.evm.ctx, call.target_address, value);
            }
        }
        if self.checks_overflow
            && let Some(result) = overflow::failed_call(&self.evm.ctx, &init)
        {
            return Ok(ItemOrResult::Result(result));
        }
        match self.taken(&init)? {
            None => self.evm.frame_init(init),
            Some(address) => self.collided(init, address).map(ItemOrResult::Result),
        }
    }

    fn frame_run(
        &mut self,
    ) -> Result<FrameInitOrResult<Frame>, ContextDbError<Context<'a>>> {
        let Some(budget) = &self.evm.precompiles.budget else {
            return self.evm.frame_run();
        };
        // This is revm's loop with checks of the budget, which cost far less here than
        // in an inspector.
        let frame = self.evm.frame_stack.get();
        let context = &mut self.evm.ctx;
        let interpreter = &mut frame.interpreter;
        let instructions = self.evm.instruction.instruction_table();
        let gas_table = self.evm.instruction.gas_table();
        let halt_reason = 'frame: loop {
            budget.check().map_err(ContextError::Custom)?;
            let next_check = interpreter.gas.remaining().saturating_sub(GAS_PER_CHECK);
            while interpreter.gas.remaining() >= next_check {
                if let Err(reason) = interpreter.step(instructions, gas_table, context)
                {
                    break 'frame reason;
                }
            }
        };
        if interpreter.bytecode.action().is_none() {
            interpreter.halt(halt_reason);
        }
        let action = interpreter.take_next_action();
        frame.process_next_action(context, action).inspect(|next| {
            if next.is_result() {
                frame.set_finished(true);
            }
        })
    }

    fn frame_return_result(
        &mut self,
        result: <Frame as FrameTr>::FrameResult,
    ) -> Result<Option<FrameResult>, ContextDbError<Context<'a>>> {
        if !result.instruction_result().is_ok_or_revert() {
            observed::note(&mut self.evm.ctx, observed::HALT);
        }
        self.evm.frame_return_result(result)
    }
}

impl<'a> InspectorEvmTr for Machine<'a> {
    type Inspector = Watch;

    fn all_inspector(
        &self,
    ) -> (&Context<'a>, &Instructions<'a>, &Precompiles, &FrameStack<Frame>, &Watch)
    {
        self.evm.all_inspector()
    }

    fn all_mut_inspector(
        &mut self,
    ) -> (
        &mut Context<'a>,
        &mut Instructions<'a>,
        &mut Precompiles,
        &mut FrameStack<Frame>,
        &mut Watch,
    ) {
        self.evm.all_mut_inspector()
    }
}

impl ExecuteEvm for Machine<'_> {
    type ExecutionResult = ExecutionResult<HaltReason>;
    type State = EvmState;
    type Error = Failure;
    type Tx = TxEnv;
    type Block = BlockEnv;

    fn set_block(&mut self, block: BlockEnv) {
        self.evm.ctx.set_block(block);
    }

    fn transact_one(&mut self, tx: TxEnv) -> Result<Self::ExecutionResult, Failure> {
        self.evm.ctx.set_tx(tx);
        let ran = MainnetHandler::default().run(self);
        self.forget_emptied();
        ran
    }

    fn finalize(&mut self) -> EvmState {
        self.evm.finalize()
    }

    fn replay(
        &mut self,
    ) -> Result<ExecResultAndState<Self::ExecutionResult, EvmState>, Failure> {
        let tx = self.evm.ctx.tx().clone();
        self.transact(tx)
    }
}

impl InspectEvm for Machine<'_> {
    type Inspector = Watch;

    fn set_inspector(&mut self, inspector: Watch) {
        self.evm.inspector = inspector;
    }

    fn inspect_one_tx(&mut self, tx: TxEnv) -> Result<Self::ExecutionResult, Failure> {
        self.evm.ctx.set_tx(tx);
        let ran = MainnetHandler::default().inspect_run(self);
        self.forget_emptied();
        ran
    }
}

impl SystemCallEvm for Machine<'_> {
    fn system_call_one_with_caller(
        &mut self,
        caller: Address,
        contract: Address,
        data: Bytes,
    ) -> Result<Self::ExecutionResult, Failure> {
        self.evm.ctx.set_tx(TxEnv::new_system_tx_with_caller(caller, contract, data));
        MainnetHandler::default().run_system_call(self)
    }
}
