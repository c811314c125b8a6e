//! Shared helpers for unit tests. Tests with real modules are in `guest/tests/`.

use std::sync::Arc;

use raftlet_entry::codec::log_id;
use raftlet_program::Rejection;
use raftlet_program::{
    ApplyOutput, BatchReplies, CommandStore, CompiledModule, Compiler, Context, Description, Limits, LocalFault,
    MigrationStepResult, QueryBounds, ReadStore, Settings, StepContext, StepResult, ValidBatch,
};

use crate::map::Map;
use crate::module::{Installed, Mount};
use crate::{Activation, ClusterState, State};

/// A state with a module at each of these paths.
pub fn with_modules(paths: &[&str]) -> State {
    let mut mounts: Vec<Mount> = paths.iter().map(|path| mount(path, Map::new())).collect();
    mounts.sort_by(|a, b| a.path().cmp(b.path()));
    State { mounts: mounts.into_iter().map(Arc::new).collect(), ..State::default() }
}

/// Like [`with_modules`], at this feature level.
pub fn at_level(level: u32, paths: &[&str]) -> State {
    State {
        cluster: ClusterState { level, applied: Some(log_id(1, 7)), ..ClusterState::default() },
        ..with_modules(paths)
    }
}

/// A compiler that accepts any bytes. Its programs can't be run.
pub struct NoCompiler;

impl Compiler for NoCompiler {
    fn identity(&self, _: u32) -> &str {
        "none"
    }

    fn compile(&self, module: &[u8], limits: Limits) -> Result<Arc<dyn CompiledModule>, Rejection> {
        Ok(scripted_module(module, limits, 0, ()))
    }
}

/// The behaviour of a test program.
pub trait Script: Send + Sync + 'static {
    fn apply(&self, _: &Context, _: ValidBatch<'_>, _: &mut dyn CommandStore) -> BatchReplies {
        unreachable!("this test runs no commands")
    }

    fn migrate(&self, _cursor: &[u8], _: &mut dyn CommandStore) -> MigrationStepResult {
        unreachable!("this test runs no migration")
    }
}

impl Script for () {}

struct Double<S> {
    digest: [u8; 32],
    limits: Limits,
    description: Description,
    script: S,
}

/// A program that follows a script, and supports neither settings nor queries.
pub fn scripted_module(module: &[u8], limits: Limits, schema: u32, script: impl Script) -> Arc<dyn CompiledModule> {
    let (digest, description) = (*blake3::hash(module).as_bytes(), Description { schema, ..Description::default() });
    Arc::new(Double { digest, limits, description, script })
}

impl<S: Script> CompiledModule for Double<S> {
    fn digest(&self) -> &[u8; 32] {
        &self.digest
    }

    fn description(&self) -> &Description {
        &self.description
    }

    fn limits(&self) -> &Limits {
        &self.limits
    }

    fn with_settings(&self, _: Settings) -> Arc<dyn CompiledModule> {
        unreachable!("these tests have no settings")
    }

    fn apply(
        &self,
        context: &Context,
        batch: ValidBatch<'_>,
        _: &[u32],
        mut store: Box<dyn CommandStore>,
    ) -> Result<ApplyOutput, LocalFault> {
        Ok(ApplyOutput { replies: self.script.apply(context, batch, &mut *store), store })
    }

    fn migrate(
        &self,
        _: u32,
        cursor: &[u8],
        _: &StepContext,
        mut store: Box<dyn CommandStore>,
    ) -> StepResult<Option<Vec<u8>>> {
        Ok((self.script.migrate(cursor, &mut *store).map_err(Into::into), store))
    }

    fn query(
        &self,
        _: &Context,
        _: ValidBatch<'_>,
        _: &[u32],
        _: Box<dyn ReadStore>,
        _: QueryBounds,
    ) -> Result<BatchReplies, LocalFault> {
        unreachable!("these tests run no queries")
    }
}

/// A module at this path.
pub fn installed(path: &str, module: &[u8]) -> Installed {
    let activation = Activation { path: path.into(), ..Activation::of(module, 0xc1, Limits::default(), "engine") };
    let compiled = NoCompiler.compile(module, activation.limits).expect("it takes anything");
    Installed::new(activation, module.to_vec().into(), compiled)
}

/// A module at this path, with this data.
pub fn mount(path: &str, map: Map) -> Mount {
    Mount { map, ..Mount::new(installed(path, path.as_bytes()), 1, 1) }
}
