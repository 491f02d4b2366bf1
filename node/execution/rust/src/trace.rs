//! geth-compatible tracers (struct logger, callTracer and 4byteTracer), and the data
//! from which prestateTracer results and access lists are built.

mod access;
mod calls;
mod fault;
mod revert;
mod run;
mod steps;
mod touched;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use revm::Database;
use revm::context::TxEnv;
use revm::context::result::ResultAndState;
use revm::inspector::InspectEvm;
use serde_json::Value;

use crate::block::Execution;
use crate::error::{Fault, Trouble};
use crate::evm::Machine;
use crate::header::Block;
use crate::machine::{Env, Fork, context, replay_rules};
use crate::overlay::{Overlay, OverlayDb};
use crate::view::View;
use crate::watch::Watch;
use access::Accesses;
use calls::CallTracer;
pub use run::grew_too_long;
use run::{TRACE_TIME, in_time, stopped};
use steps::StructLogger;
use touched::{Naming, touched};

/// The tracer that a request selected.
pub enum Asked {
    Steps(Rc<RefCell<StructLogger>>),
    Calls(Rc<RefCell<CallTracer>>),
    Selectors(Rc<RefCell<CallTracer>>),
    Touched(Rc<RefCell<Naming>>),
    Accesses(Rc<RefCell<Accesses>>),
    Nothing,
}

impl Asked {
    /// Creates a tracer from its name and geth-style options.
    pub fn of(name: &str, options: &Value) -> Result<Self, Trouble> {
        let wrong = |error: String| Trouble::Usage(format!("tracer options: {error}"));
        let calls = || CallTracer::new(options).map_err(wrong).map(shared);
        Ok(match name {
            "" | "structLogger" => {
                Self::Steps(shared(StructLogger::new(options).map_err(wrong)?))
            }
            "callTracer" => Self::Calls(calls()?),
            "4byteTracer" => Self::Selectors(calls()?),
            "noopTracer" => Self::Nothing,
            touched::NAME => Self::Touched(Rc::default()),
            access::NAME => Self::Accesses(Rc::default()),
            other => {
                return Err(Trouble::Usage(format!(
                    "tracer {other:?} is not known: leave it out for the struct logger, \
                     or name callTracer"
                )));
            }
        })
    }

    /// Attaches the tracer to a transaction; `before` is the state that it runs on.
    pub fn watch<DB: Database>(
        &self,
        until: Instant,
        tx: &TxEnv,
        env: &Env,
        fork: Fork,
        before: &mut DB,
    ) -> Result<Watch, Fault> {
        let watch = Watch::until(until);
        Ok(match self {
            Self::Steps(tracer) => watch.telling(tracer.clone()),
            Self::Calls(tracer) | Self::Selectors(tracer) => {
                watch.telling(tracer.clone())
            }
            Self::Touched(tracer) => {
                tracer.replace(Naming::of(tx, env.coinbase, before)?);
                watch.telling(tracer.clone())
            }
            Self::Accesses(tracer) => {
                tracer.replace(Accesses::of(tx, env, fork, before)?);
                watch.telling(tracer.clone())
            }
            Self::Nothing => watch,
        })
    }

    /// Returns the JSON trace of a finished run; `before` is the state that it started
    /// from.
    pub fn answer<DB: Database>(
        &self,
        tx: &TxEnv,
        ran: &ResultAndState,
        before: &mut DB,
    ) -> Result<String, Fault> {
        let result = &ran.result;
        Ok(match self {
            Self::Steps(tracer) => tracer.borrow_mut().answer(result),
            Self::Calls(tracer) => tracer.borrow_mut().tree(tx, result).to_string(),
            Self::Selectors(tracer) => tracer.borrow_mut().selectors().to_string(),
            Self::Touched(tracer) => {
                touched(before, ran, &tracer.borrow())?.to_string()
            }
            Self::Accesses(tracer) => tracer.borrow().answer().to_string(),
            Self::Nothing => "{}".into(),
        })
    }
}

fn shared<T>(tracer: T) -> Rc<RefCell<T>> {
    Rc::new(RefCell::new(tracer))
}

impl View {
    /// Returns a JSON trace of each transaction in the block that follows this state,
    /// or only of the transaction at index `only`.
    pub fn trace_block(
        &self,
        block: &[u8],
        only: Option<usize>,
        (name, options): (&str, &Value),
    ) -> Result<Vec<String>, Trouble> {
        let until = Instant::now() + TRACE_TIME;
        let asked = Asked::of(name, options)?;
        let Block { header, transactions } =
            Block::decode(block).map_err(Trouble::Invalid)?;
        let raws: Vec<&[u8]> =
            transactions.into_iter().map(|range| &block[range]).collect();
        let env = header.env();
        let fork = self.fork(&env)?;
        let rules = replay_rules(self.chain_id, fork);
        let mut overlay = Overlay::default();
        let (position, continuations) =
            (&self.version.position, &self.checker.continuations);
        let (state, store) = (&self.version.state, self.store());
        overlay.add(
            Execution::begin(
                state,
                store,
                position,
                rules.clone(),
                env.clone(),
                continuations,
            )?
            .opened(),
        );
        let mut answers = Vec::with_capacity(raws.len());
        for (at, tx) in self.checker.check_all(&raws).into_iter().enumerate() {
            let wrong = |reason: String| {
                Trouble::Invalid(format!("transaction {at}: {reason}"))
            };
            let tx = &tx.map_err(|refusal| wrong(refusal.to_string()))?.env;
            let db = || OverlayDb { below: self.database(), overlay: &overlay };
            let is_asked = only.is_none_or(|only| only == at);
            let watch = match is_asked {
                true => asked.watch(until, tx, &env, fork, &mut db())?,
                false => Watch::until(until),
            };
            let context = context(db(), rules.clone(), env.block(fork.spec));
            let ran = Machine::new(context, watch).inspect_tx(tx.clone());
            let ran = ran.map_err(|error| stopped(error, &wrong))?;
            if is_asked {
                answers.push(asked.answer(tx, &ran, &mut db())?);
            } else if let Asked::Calls(tracer) = &asked {
                tracer.borrow_mut().skip_logs(ran.result.logs().len());
            }
            if only == Some(at) {
                break;
            }
            overlay.add(ran.state);
            in_time(until)?;
        }
        Ok(answers)
    }
}
