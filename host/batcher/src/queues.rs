//! The request queues of each module. They are created on first use.

use std::collections::HashMap;

use parking_lot::RwLock;

/// `Q` is a handle whose tasks end when its last clone is dropped.
pub(super) struct ModuleQueues<Q> {
    /// Used while the cluster has only one module.
    only: Q,
    /// By queue key.
    several: RwLock<HashMap<u64, Q>>,
    /// The argument says whether the module is one of several.
    start: Box<dyn Fn(bool) -> Q + Send + Sync>,
}

impl<Q: Clone> ModuleQueues<Q> {
    pub fn new(start: impl Fn(bool) -> Q + Send + Sync + 'static) -> Self {
        ModuleQueues { only: start(false), several: RwLock::default(), start: Box::new(start) }
    }

    pub fn get(&self, module: Option<u64>) -> Q {
        let Some(module) = module else { return self.only.clone() };
        if let Some(queue) = self.several.read().get(&module) {
            return queue.clone();
        }
        self.several.write().entry(module).or_insert_with(|| (self.start)(true)).clone()
    }

    pub fn all(&self) -> Vec<Q> {
        self.several.read().values().chain([&self.only]).cloned().collect()
    }

    pub fn keys(&self) -> Vec<u64> {
        self.several.read().keys().copied().collect()
    }

    pub fn remove(&self, module: u64) {
        self.several.write().remove(&module);
    }
}
