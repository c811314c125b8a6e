//! Classifies the errors of a run. A failure of the module happens on every replica and becomes a response. A local
//! fault of this node must never become one.
//!
//! The texts of module failures are replicated (see [`Failure`]), so don't reword them.

use std::io;
use std::str::Utf8Error;

use wasmtime::{OutOfMemory, Trap, WasmBacktrace};

use raftlet_program::{Failure, LocalFault};

/// An error that our imports and limits raise, and that wasmtime passes back to the caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum HostError {
    #[error("the module's memory limit was reached")]
    Memory,
    #[error("{0}")]
    Contract(String),
    #[error("begin was not called once for each position of run, in its order")]
    Begin,
    #[error("the module's store is full")]
    Full,
    #[error("{}", Failure::MemoryFull)]
    MemoryFull,
    #[error("{0}")]
    Canceled(raftlet_budget::Canceled),
    #[error("{0}")]
    NotReady(String),
    #[error("call stack exhausted: the functions that have begun may take 2 MiB, as the module counts it")]
    Depth,
    #[error("the operating system refused memory that is within the limit: {0}")]
    AllocationFailed(String),
}

/// Why a run ended early.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Termination {
    Failure(Failure),
    /// A failure that can't be attributed to one command.
    Unattributed(Failure),
    /// The time limit of a query expired.
    Deadline,
}

/// wasmtime's messages for values that violate the canonical ABI. These errors have no type, so they are matched by
/// text. A test checks that each text occurs in the source of the pinned wasmtime version.
const ABI_ERRORS: [&str; 15] = [
    "list pointer/length out of bounds of memory",
    "list pointer is not aligned",
    "size overflow copying a list",
    "string pointer/length out of bounds of memory",
    "string pointer not aligned to",
    "realloc return: result not aligned",
    "realloc return: beyond end of memory",
    "return pointer not aligned",
    "pointer out of bounds",
    "pointer not aligned",
    "pointer size overflow",
    "unexpected discriminant",
    "invalid option discriminant",
    "invalid expected discriminant",
    "too much data is being copied between the host and the guest",
];

/// Normalizes the error of a call into a module. Local faults are I/O and allocation errors, so any other unknown error
/// is attributed to the module. It gets a fixed text, because responses are replicated and wasmtime's wording may
/// change.
pub(super) fn normalize_call_error(error: wasmtime::Error) -> wasmtime::Error {
    let is_local_fault = error.chain().any(|cause| cause.is::<io::Error>()) || error.is::<OutOfMemory>();
    if is_local_fault || error.is::<HostError>() || classify(&error).is_ok() {
        return error;
    }
    error.context(HostError::Contract("the module has broken a rule of components".into()))
}

/// Translates the error of a module that counts its call depth (`depth.rs`). Such a module signals an overflow by
/// trapping in its last function. A native stack overflow is a local fault, because other nodes may not have it.
pub(super) fn translate_depth_error(error: wasmtime::Error) -> wasmtime::Error {
    match error.downcast_ref::<Trap>() {
        Some(Trap::StackOverflow) => {
            error.context(HostError::AllocationFailed("stack for calls that aren't too deep".into()))
        }
        Some(Trap::UnreachableCodeReached) if is_in_overflow_function(&error) => error.context(HostError::Depth),
        _ => error,
    }
}

fn is_in_overflow_function(error: &wasmtime::Error) -> bool {
    let frame = error.downcast_ref::<WasmBacktrace>().and_then(|trace| trace.frames().first());
    frame.is_some_and(|frame| {
        frame.module().functions().last().is_some_and(|last| last.index.as_u32() == frame.func_index())
    })
}

/// Classifies an error. The result depends only on the error, so it is the same on every replica.
pub(super) fn classify(error: &wasmtime::Error) -> Result<Termination, LocalFault> {
    if let Some(stop) = error.downcast_ref::<HostError>() {
        return match stop {
            HostError::Memory => Ok(Termination::Failure(Failure::OutOfMemory)),
            HostError::Full => Ok(Termination::Failure(Failure::StoreFull)),
            HostError::NotReady(reason) => Ok(Termination::Failure(Failure::IndexNotReady(reason.clone()))),
            HostError::MemoryFull => Ok(Termination::Failure(Failure::MemoryFull)),
            HostError::Depth => Ok(trapped(&stop.to_string())),
            HostError::Begin => Ok(Termination::Unattributed(Failure::Trap(stop.to_string()))),
            HostError::Contract(what) => Ok(trapped(what)),
            HostError::AllocationFailed(_) | HostError::Canceled(_) => Err(LocalFault(stop.to_string())),
        };
    }
    if let Some(trap) = error.downcast_ref::<Trap>() {
        return classify_trap(*trap);
    }
    if error.downcast_ref::<Utf8Error>().is_some() {
        return Ok(trapped("a string is not UTF-8"));
    }
    let text = error.root_cause().to_string();
    if let Some(known) = ABI_ERRORS.iter().find(|known| text.starts_with(*known)) {
        return Ok(trapped(known));
    }
    Err(LocalFault(format!("{error:#}")))
}

fn trapped(what: &str) -> Termination {
    Termination::Failure(Failure::Trap(what.to_owned()))
}

/// Maps the traps that depend only on the module to our own texts, which are replicated.
fn classify_trap(trap: Trap) -> Result<Termination, LocalFault> {
    Ok(trapped(match trap {
        Trap::OutOfFuel => return Ok(Termination::Failure(Failure::OutOfFuel)),
        Trap::Interrupt => return Ok(Termination::Deadline),
        Trap::StackOverflow => "call stack exhausted",
        Trap::MemoryOutOfBounds => "out of bounds memory access",
        Trap::TableOutOfBounds => "out of bounds table access",
        Trap::IndirectCallToNull => "indirect call to null",
        Trap::BadSignature => "indirect call type mismatch",
        Trap::IntegerOverflow => "integer overflow",
        Trap::IntegerDivisionByZero => "integer divide by zero",
        Trap::BadConversionToInteger => "invalid conversion to integer",
        Trap::UnreachableCodeReached => "unreachable executed",
        Trap::NullReference => "null reference",
        Trap::ArrayOutOfBounds => "out of bounds array access",
        Trap::CastFailure => "cast failure",
        Trap::CannotEnterComponent => "cannot enter component instance",
        Trap::CannotLeaveComponent => "cannot leave component instance",
        Trap::InvalidChar => "invalid char",
        Trap::StringOutOfBounds => "string out of bounds",
        Trap::ListOutOfBounds => "list out of bounds",
        Trap::InvalidDiscriminant => "invalid discriminant",
        Trap::UnalignedPointer => "unaligned pointer",
        other => return Err(LocalFault(format!("unlisted {other}"))),
    }))
}

/// The error for a contract violation. The text is replicated.
pub(super) fn contract_violation(reason: &str) -> HostError {
    HostError::Contract(reason.into())
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;

    use super::*;

    #[test]
    fn unlisted_errors_are_local_faults() {
        assert!(classify(&wasmtime::Error::msg("mmap failed")).is_err());
        assert!(classify(&wasmtime::Error::from(Trap::AllocationTooLarge)).is_err());
        assert!(classify(&wasmtime::Error::from(HostError::AllocationFailed("ENOMEM".into()))).is_err());
        assert_eq!(classify(&wasmtime::Error::from(Trap::OutOfFuel)), Ok(Termination::Failure(Failure::OutOfFuel)));
        assert_eq!(classify(&wasmtime::Error::from(HostError::Memory)), Ok(Termination::Failure(Failure::OutOfMemory)));
    }

    #[test]
    fn call_errors_are_module_failures_unless_local() {
        let normalize_call_error = |error| classify(&normalize_call_error(error));
        assert!(normalize_call_error(wasmtime::Error::msg("unpaired surrogate")).is_ok());
        assert_eq!(
            normalize_call_error(wasmtime::Error::from(Trap::OutOfFuel)),
            Ok(Termination::Failure(Failure::OutOfFuel))
        );
        assert!(normalize_call_error(wasmtime::Error::from(HostError::AllocationFailed("ENOMEM".into()))).is_err());
        assert!(normalize_call_error(wasmtime::Error::from(io::Error::other("mmap")).context("growing")).is_err());
    }

    /// If wasmtime rewords one of these errors, a module fault would count as a local one, which stops every node.
    #[test]
    fn abi_error_messages_match_wasmtime_sources() {
        // Of this platform alone: the packages of others may never have been fetched.
        let version = Command::new("rustc").arg("-vV").output().unwrap();
        let version = String::from_utf8(version.stdout).unwrap();
        let platform = version.lines().find_map(|line| line.strip_prefix("host: ")).unwrap();
        let arguments = ["metadata", "--format-version=1", "--offline", "--filter-platform", platform];
        let metadata = Command::new(env!("CARGO")).args(arguments).output().unwrap();
        assert!(metadata.status.success(), "{}", String::from_utf8_lossy(&metadata.stderr));
        let metadata: serde_json::Value = serde_json::from_slice(&metadata.stdout).unwrap();
        let mut source = String::new();
        for package in metadata["packages"].as_array().unwrap() {
            // The second one writes the code behind `derive(Lift)`.
            if ["wasmtime", "wasmtime-internal-component-macro"].iter().any(|name| package["name"] == *name) {
                let manifest = Path::new(package["manifest_path"].as_str().unwrap());
                read_all(&manifest.with_file_name("src"), &mut source);
            }
        }
        for text in ABI_ERRORS {
            assert!(source.contains(text), "wasmtime doesn't say {text:?} any more");
        }
    }

    fn read_all(directory: &Path, into: &mut String) {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                read_all(&path, into);
            } else {
                into.push_str(&std::fs::read_to_string(&path).unwrap());
            }
        }
    }
}
