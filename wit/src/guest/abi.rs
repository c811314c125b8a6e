//! The canonical ABI of the optional exports, which the generated bindings don't cover. Nothing is freed, because each call has
//! an instance of its own.

/// `list<T>`, or `string` for bytes.
#[repr(C)]
pub(crate) struct List<T> {
    pub first: *const T,
    pub count: usize,
}

impl<T> List<T> {
    pub(crate) fn new(items: Vec<T>) -> Self {
        let items = items.leak();
        List { first: items.as_ptr(), count: items.len() }
    }

    pub(crate) fn items(&self) -> &[T] {
        // SAFETY: the host or `new` has allocated and initialized the items, and nothing frees them.
        unsafe { std::slice::from_raw_parts(self.first, self.count) }
    }
}
