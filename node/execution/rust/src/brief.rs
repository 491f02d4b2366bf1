//! Brief calls: contract reads that run inline with a small gas limit.
//!
//! A result is only returned if a higher gas limit could not have changed it.

use alloy_primitives::Bytes;
use revm::bytecode::opcode::{
    CALL, CALLCODE, CREATE, CREATE2, DELEGATECALL, GAS, STATICCALL,
};

use crate::error::Trouble;
use crate::machine::Env;
use crate::scratch::Call;
use crate::view::View;

/// The opcodes through which more gas can change the result of a successful call.
const SEEING_GAS: [u8; 7] =
    [GAS, CALL, CALLCODE, DELEGATECALL, STATICCALL, CREATE, CREATE2];

impl View {
    /// Returns the output of a call with a gas price of 0, or `None` if the call fails
    /// or its output may depend on its gas limit. Precompiles are not run, because they
    /// are slow for the gas that they use.
    pub fn output_with_any_gas(
        &self,
        call: &Call,
        env: Env,
    ) -> Result<Option<Bytes>, Trouble> {
        let fork = self.fork(&env)?;
        let is_brief = |to: &_| call.gas_price == 0 && !fork.precompiles().contains(to);
        if call.to.filter(is_brief).is_none() {
            return Ok(None);
        }
        let outcome = self.scratch(env)?.without(call, SEEING_GAS)?;
        Ok(outcome.error.is_empty().then_some(outcome.output))
    }
}
