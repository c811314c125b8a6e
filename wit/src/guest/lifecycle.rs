//! What a module is told about its life cycle: the optional exports `restore` and `setup`.

/// Describes a restore. See [`Machine::after_restore`](super::Machine::after_restore).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restore {
    /// A number from which counters can safely continue. It is above the floor of every earlier restore, and above any value
    /// that a counter has reached from there or from zero, at up to a million increments per second. It is below 2^53.
    pub counter_floor: u64,
    /// The result of [`Machine::before_restore`](super::Machine::before_restore) on the replaced data. Empty if the whole
    /// cluster was restored.
    pub live: Vec<u8>,
}

/// The result of [`Machine::check_settings`](super::Machine::check_settings).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SettingsReport {
    /// If there are any, the deployment is rejected.
    pub errors: Vec<String>,
    /// Shown to the operator after the deployment.
    pub warnings: Vec<String>,
}

/// The bodies of the functions that [`export!`](crate::export) exports.
#[cfg(target_arch = "wasm32")]
#[doc(hidden)]
pub mod exports {
    use super::{Restore, SettingsReport};
    use crate::guest::abi::List;
    use crate::guest::bindings::raftlet::machine::types;
    use crate::guest::{Context, Machine, Store, migration, run};

    #[repr(C)]
    struct Finding {
        message: List<u8>,
        is_error: bool,
    }

    fn begin([log_index, term, time_ms, leading_since_ms, first_command, seed]: [u64; 6]) -> Context {
        run::log_panics();
        Context::of_command(&types::Context { log_index, term, time_ms, leading_since_ms, first_command, seed }, 0)
    }

    fn returned<T>(items: Vec<T>) -> *const u8 {
        Box::into_raw(Box::new(List::new(items))).cast()
    }

    pub fn before_restore<M: Machine>() -> *const u8 {
        returned(migration::running(|| M::before_restore(&Store::new())))
    }

    /// # Safety
    /// The host has written `count` bytes at `first`.
    pub unsafe fn after_restore<M: Machine>(context: [u64; 6], first: *const u8, count: usize) {
        let context = begin(context);
        let restore = Restore { counter_floor: context.command_number, live: List { first, count }.items().to_vec() };
        migration::running(|| M::after_restore(&context, &restore, &mut Store::new()));
    }

    /// # Safety
    /// The host has written `count` strings at `first`.
    pub unsafe fn check_settings<M: Machine>(context: [u64; 6], first: *const u8, count: usize) -> *const u8 {
        let names = List::<List<u8>> { first: first.cast(), count };
        let names: Vec<&str> = names.items().iter().filter_map(|name| str::from_utf8(name.items()).ok()).collect();
        let SettingsReport { errors, warnings } = M::check_settings(&begin(context), &names);
        let finding = |is_error| move |message: String| Finding { message: List::new(message.into()), is_error };
        returned(errors.into_iter().map(finding(true)).chain(warnings.into_iter().map(finding(false))).collect())
    }

    pub fn create<M: Machine>(context: [u64; 6]) {
        M::create(&begin(context), &mut Store::new());
    }
}
