//! The SDK's face (`wit/src/guest/`) over any store: `../kv` compiles guest-kv's source against this crate, so that a
//! benchmark can run the same logic natively over the host's own map. The SDK's test host isn't used, because it copies
//! its whole map for each command. Never part of a node or of a module.

mod test_host;

pub use machine::FOLLOW;
pub use machine::{ArchivedRequest, Header, Method, Reply, Request, SCHEDULED, conditions, limits};

pub mod guest {
    //! What a module's source imports.

    use std::ops::Deref;

    pub use super::test_host::TestHost;
    pub use machine::guest::{
        Context, Entry, KeyRange, Restore, Route, percent_decode, percent_decode_into, percent_encode,
    };
    use machine::{ArchivedBatch, ArchivedRequest, Replies, Reply, Request};

    /// The commands of a batch and what they were answered.
    pub struct Done<'a> {
        first_command: u64,
        batch: &'a ArchivedBatch,
        replies: &'a [Reply],
    }

    impl<'a> Done<'a> {
        pub fn iter(&self) -> impl Iterator<Item = (Context, &'a ArchivedRequest, &'a Reply)> {
            let contexts = (self.first_command..).map(context);
            contexts
                .zip(self.batch.commands.iter())
                .zip(self.replies)
                .map(|((context, request), reply)| (context, request, reply))
        }
    }

    /// The context of a command. Its number does for a seed.
    pub(super) fn context(command_number: u64) -> Context {
        Context {
            log_index: 1,
            term: 1,
            time_ms: 0,
            leading_since_ms: 0,
            command_number,
            seed: command_number,
            cluster: 0,
        }
    }

    /// The store behind the imports.
    pub trait Backend {
        fn get(&self, key: &[u8]) -> Option<Vec<u8>>;
        fn scan(&self, range: &KeyRange, limit: u32, bytes_max: u32) -> Vec<Entry>;
        fn set(&mut self, key: &[u8], value: &[u8]) -> Option<u64>;
        fn delete(&mut self, key: &[u8]) -> bool;
        fn begin(&mut self);
    }

    pub struct StoreView<'a>(pub(super) &'a mut dyn Backend);

    pub struct Store<'a>(pub(super) StoreView<'a>);

    impl StoreView<'_> {
        pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
            self.0.get(key)
        }

        pub fn scan(&self, range: &KeyRange, limit: u32, bytes_max: u32) -> Vec<Entry> {
            self.0.scan(range, limit, bytes_max)
        }
    }

    impl<'a> Deref for Store<'a> {
        type Target = StoreView<'a>;

        fn deref(&self) -> &StoreView<'a> {
            &self.0
        }
    }

    impl Store<'_> {
        pub fn set(&mut self, key: &[u8], value: &[u8]) -> bool {
            self.replace(key, value).is_some()
        }

        pub fn replace(&mut self, key: &[u8], value: &[u8]) -> Option<u64> {
            self.0.0.set(key, value)
        }

        pub fn delete(&mut self, key: &[u8]) -> bool {
            self.0.0.delete(key)
        }

        pub fn delete_range(&mut self, range: &KeyRange) -> u64 {
            let gone = self.0.0.scan(range, u32::MAX, u32::MAX);
            for entry in &gone {
                self.0.0.delete(&entry.key);
            }
            gone.len() as u64
        }
    }

    /// No benchmark puts a request off.
    pub struct Schedule;

    impl Schedule {
        pub fn new(_: &Context, _: &StoreView) -> Schedule {
            Schedule
        }

        pub fn at(&mut self, _time_ms: u64, request: Request) {
            panic!("{} was to be scheduled", request.path);
        }
    }

    pub trait Machine {
        const NAME: &'static str;
        const VERSION: &'static str;

        fn routes() -> &'static [Route];
        fn apply(context: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply;
        fn finish(done: &Done<'_>, store: &mut Store);
        fn after_restore(context: &Context, restore: &Restore, store: &mut Store);
        fn query(context: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply;
    }

    /// What `wit/src/guest/run.rs` does in Wasm: the batch's commands one by one, then their replies as an archive.
    pub fn run<M: Machine>(first_command: u64, batch: &[u8], backend: &mut dyn Backend) -> Vec<u8> {
        // SAFETY: as in Wasm, the host has validated the batch before it calls.
        let batch = unsafe { rkyv::access_unchecked::<ArchivedBatch>(batch) };
        let mut store = Store(StoreView(backend));
        let mut replies = Vec::with_capacity(batch.commands.len());
        for (command, number) in batch.commands.iter().zip(first_command..) {
            store.0.0.begin();
            replies.push(M::apply(&context(number), command, &mut store));
        }
        M::finish(&Done { first_command, batch, replies: &replies }, &mut store);
        Replies { replies }.to_bytes()
    }
}

/// Makes one function for the benchmark, in place of the component's exports.
#[macro_export]
macro_rules! export {
    ($machine:ident) => {
        /// Runs an archived, validated batch; returns the archived replies.
        pub fn apply(first_command: u64, batch: &[u8], backend: &mut dyn $crate::guest::Backend) -> Vec<u8> {
            $crate::guest::run::<$machine>(first_command, batch, backend)
        }
    };
}
