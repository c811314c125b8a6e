//! Modules with the same code share one copy of its bytes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

static IN_USE: Mutex<BTreeMap<[u8; 32], Weak<Vec<u8>>>> = Mutex::new(BTreeMap::new());

struct Owner(Arc<Vec<u8>>);

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the shared copy of `bytes`, which have this digest.
pub(crate) fn shared(digest: &[u8; 32], bytes: &[u8]) -> Bytes {
    let mut in_use = IN_USE.lock();
    let copy = in_use.get(digest).and_then(Weak::upgrade).unwrap_or_else(|| {
        let copy = Arc::new(bytes.to_vec());
        in_use.retain(|_, other| other.strong_count() > 0);
        in_use.insert(*digest, Arc::downgrade(&copy));
        copy
    });
    Bytes::from_owner(Owner(copy))
}
