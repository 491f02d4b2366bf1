//! The revm inspector, which enforces a time limit and calls an optional tracer.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use alloy_primitives::Log;
use revm::Inspector;
use revm::interpreter::{
    CallInputs, CallOutcome, CreateInputs, CreateOutcome, Interpreter,
};

use crate::database::Context;
use crate::limit::TimeLimit;

/// Callbacks for execution events. Each `_end` method is called when its event
/// completes.
pub trait Tracer {
    fn step(&mut self, _: &mut Interpreter, _: &mut Context<'_>) {}
    fn step_end(&mut self, _: &mut Interpreter, _: &mut Context<'_>) {}
    fn call(&mut self, _: &CallInputs, _: &mut Context<'_>) {}
    fn call_end(&mut self, _: &CallOutcome) {}
    fn create(&mut self, _: &CreateInputs, _: &mut Context<'_>) {}
    fn create_end(&mut self, _: &CreateOutcome) {}
    fn log(&mut self, _: Log) {}
}

/// A time limit and an optional tracer, which only apply to inspected runs.
#[derive(Default)]
pub struct Watch {
    pub clock: TimeLimit,
    tracer: Option<Rc<RefCell<dyn Tracer>>>,
}

impl Watch {
    /// Creates an inspector that stops a run at a deadline.
    pub fn until(end: Instant) -> Self {
        Self { clock: TimeLimit::until(end), tracer: None }
    }

    /// Adds a tracer, whose results the caller reads after the run.
    pub fn telling(self, tracer: Rc<RefCell<dyn Tracer>>) -> Self {
        Self { tracer: Some(tracer), ..self }
    }

    fn tell(&self, note: impl FnOnce(&mut dyn Tracer)) {
        if let Some(tracer) = &self.tracer {
            note(&mut *tracer.borrow_mut());
        }
    }
}

impl<'a> Inspector<Context<'a>> for Watch {
    fn step(&mut self, interpreter: &mut Interpreter, context: &mut Context<'a>) {
        self.clock.step(interpreter, context);
        self.tell(|tracer| tracer.step(interpreter, context));
    }

    fn step_end(&mut self, interpreter: &mut Interpreter, context: &mut Context<'a>) {
        self.tell(|tracer| tracer.step_end(interpreter, context));
    }

    fn log(&mut self, _: &mut Context<'a>, log: Log) {
        self.tell(|tracer| tracer.log(log));
    }

    fn call(
        &mut self,
        context: &mut Context<'a>,
        inputs: &mut CallInputs,
    ) -> Option<CallOutcome> {
        self.tell(|tracer| tracer.call(inputs, context));
        None
    }

    fn call_end(
        &mut self,
        _: &mut Context<'a>,
        _: &CallInputs,
        outcome: &mut CallOutcome,
    ) {
        self.tell(|tracer| tracer.call_end(outcome));
    }

    fn create(
        &mut self,
        context: &mut Context<'a>,
        inputs: &mut CreateInputs,
    ) -> Option<CreateOutcome> {
        self.tell(|tracer| tracer.create(inputs, context));
        None
    }

    fn create_end(
        &mut self,
        _: &mut Context<'a>,
        _: &CreateInputs,
        outcome: &mut CreateOutcome,
    ) {
        self.tell(|tracer| tracer.create_end(outcome));
    }
}
