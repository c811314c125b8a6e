//! Validates and compiles a module, and calls its `describe` export. Batches are run in `apply.rs`.

use std::borrow::Cow;
use std::sync::Arc;
use std::{fmt, io, thread};

use wasmtime::Store;

use super::cache;
use super::code::{Code, Descriptors, LiveCode};
use super::component::EntryPoint;
use super::contract;
use super::error::{DESCRIPTION_BYTES_MAX, MIGRATIONS_BYTES_MAX, MODULE_BYTES_MAX, ModuleError, ROUTES_MAX};
use super::fault::{Termination, classify};
use super::host::{self, Backing, HostState};
use super::inspect::{self, Inspection, inspect};
use super::interfaces::SQL;
use super::native;
use super::pool::MEMORIES_MAX;
use super::runtime::Runtime;
use raftlet_program::{Description, Failure, Limits, LocalFault, STACK_BYTES, Settings};

/// A compiled module. Cloning is cheap.
#[derive(Clone)]
pub struct Module {
    shared: Arc<Shared>,
    settings: Arc<Settings>,
}

struct Shared {
    runtime: Arc<Runtime>,
    limits: Limits,
    digest: [u8; 32],
    description: Description,
    code: Arc<Code>,
}

impl Module {
    pub(super) fn compile(
        runtime: &Arc<Runtime>,
        live_code: &LiveCode,
        bytes: &[u8],
        limits: Limits,
        is_new: bool,
    ) -> Result<Module, ModuleError> {
        limits.validate()?;
        if is_new && bytes.len() > MODULE_BYTES_MAX {
            return Err(ModuleError::TooLarge { bytes: bytes.len() });
        }
        let mut checked = None;
        if is_new {
            let (inspection, component) = checked.insert(to_component(bytes)?);
            check_before(runtime, inspection, bytes, component, limits)?;
        }
        let digest = *blake3::hash(bytes).as_bytes();
        let code = live_code.get_or_compile((digest, limits.counts_depth), || {
            let (inspection, component) = checked.map_or_else(|| to_component(bytes), Ok)?;
            let cache_name = cache::name(runtime, &component, limits.counts_depth);
            let component = native::compile(runtime, (&component, &cache_name), &limits, is_new)?;
            let wasmtime = runtime.wasmtime(&limits)?;
            let sqlite = inspection
                .imports
                .iter()
                .any(|name| name == SQL)
                .then(|| live_code.sqlite(runtime, &limits))
                .transpose()?;
            let entry_point = |name| EntryPoint::new(wasmtime, &component, name, limits.counts_depth, sqlite.clone());
            let memories = component.resources_required().map_or(MEMORIES_MAX, |required| required.num_memories);
            Ok(Code {
                inspection,
                apply: entry_point("apply")?,
                query: entry_point("query")?,
                level_min: inspect::level_min(&component),
                cache_name,
                _descriptors: Descriptors::new(memories as usize),
            })
        })?;
        // The calling thread may have less stack than a module is allowed to use.
        let description = thread::scope(|scope| {
            let thread = thread::Builder::new().stack_size(STACK_BYTES + (1 << 20));
            let described = thread.spawn_scoped(scope, || {
                // The module has no path here. Without a span, its log lines would pass for those of the module at `/`.
                tracing::error_span!(target: "module", "describe").in_scope(|| describe(&code.apply, limits))
            });
            let fault = |error: io::Error| LocalFault(format!("can't start a thread for the module: {error}"));
            described.map_err(fault)?.join().expect("wasmtime doesn't panic")
        })?;
        if is_new {
            check_size(&description)?;
        }
        let shared = Shared { runtime: runtime.clone(), limits, digest, description, code };
        Ok(Module { shared: Arc::new(shared), settings: Arc::default() })
    }

    /// BLAKE3 of the bytes as they were given.
    pub fn digest(&self) -> &[u8; 32] {
        &self.shared.digest
    }

    pub fn description(&self) -> &Description {
        &self.shared.description
    }

    pub fn inspection(&self) -> &Inspection {
        &self.shared.code.inspection
    }

    pub fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    /// The feature level that the module requires.
    pub fn level_min(&self) -> u32 {
        self.shared.code.level_min
    }

    pub(super) fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    /// The same module with these settings.
    pub fn with_settings(&self, settings: Settings) -> Module {
        Module { settings: Arc::new(settings), ..self.clone() }
    }

    pub(super) fn runtime(&self) -> &Runtime {
        &self.shared.runtime
    }

    pub(super) fn apply_entry_point(&self) -> &EntryPoint {
        &self.shared.code.apply
    }

    pub(super) fn query_entry_point(&self) -> &EntryPoint {
        &self.shared.code.query
    }
}

impl fmt::Debug for Module {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Description { name, version, .. } = &self.shared.description;
        write!(f, "Module({name} {version})")
    }
}

/// Checks a module's imports and exports, and converts it if it is a core module.
fn to_component(bytes: &[u8]) -> Result<(Inspection, Cow<'_, [u8]>), ModuleError> {
    let inspection = inspect(bytes)?;
    if !inspection.is_core {
        inspection.check()?;
        return Ok((inspection, bytes.into()));
    }
    check_core_imports(&inspection)?;
    let encoded = inspect::encode(bytes)?;
    inspect(&encoded)?.check()?;
    Ok((inspection, encoded.into()))
}

/// Checks only the imports of a core module, because its exports are named differently from the component's. It runs
/// before the encoder, whose errors don't name the offending import.
fn check_core_imports(inspection: &Inspection) -> Result<(), ModuleError> {
    let with_exports = Inspection {
        exports: ["describe", "apply", "query", "migrate"].map(str::to_owned).to_vec(),
        ..inspection.clone()
    };
    with_exports.check()
}

/// The checks that need no compilation.
fn check_before(
    runtime: &Runtime,
    inspection: &Inspection,
    bytes: &[u8],
    component: &[u8],
    limits: Limits,
) -> Result<(), ModuleError> {
    if inspection.is_core {
        let valid = wasmtime::Module::validate(runtime.wasmtime(&limits)?, bytes);
        valid.map_err(|error| ModuleError::Invalid(format!("{error:#}")))?;
    }
    inspect::check_sizes(component, limits)?;
    contract::check_types(component)
}

fn check_size(description: &Description) -> Result<(), ModuleError> {
    let Description { name, version, schema: _, routes, steps, limits, words, request_headers, .. } = description;
    if routes.len() + steps.len() + limits.len() + words.len() > ROUTES_MAX {
        return Err(ModuleError::TooManyRoutes { routes: routes.len() });
    }
    let bytes =
        description.migrations.iter().map(|migration| (migration.name.len() + migration.sql.len()).max(64)).sum();
    if bytes > MIGRATIONS_BYTES_MAX {
        return Err(ModuleError::TooLongMigrations { bytes });
    }
    let routes = routes.iter().flat_map(|route| [&route.method, &route.path, &route.summary]);
    let words = words.iter().flat_map(|(hosts, own)| [hosts, own]);
    let texts = routes.chain(words).chain(steps).chain([name, version]).chain(&**request_headers);
    let bytes = texts.chain(limits.iter().map(|(name, _)| name)).map(|text| text.len().max(1)).sum();
    if bytes > DESCRIPTION_BYTES_MAX { Err(ModuleError::TooLongDescription { bytes }) } else { Ok(()) }
}

fn describe(apply: &EntryPoint, limits: Limits) -> Result<Description, ModuleError> {
    let mut store = Store::new(apply.engine(), HostState::new(Backing::Closed, limits, Arc::default(), Vec::new(), 0));
    let described = host::configure_store(&mut store).and_then(|()| apply.describe(&mut store));
    described.unwrap_or_else(|error| {
        let failure = match classify(&apply.translate_error(error))? {
            Termination::Failure(failure) | Termination::Unattributed(failure) => failure,
            Termination::Deadline => Failure::OutOfFuel,
        };
        let raise = |name: &str, value: u64| format!("; {name} is {value}, so raise it with --limit");
        let detail = match failure {
            Failure::OutOfMemory => raise("memory_bytes_max", limits.memory_bytes_max),
            Failure::OutOfFuel => raise("fuel_frame", limits.fuel_frame),
            // The SDKs log the message of a panic or an exception.
            _ => store.data().last_error.as_ref().map(|message| format!("; {message}")).unwrap_or_default(),
        };
        Err(ModuleError::Describe { failure, detail })
    })
}
