//! A module's store: a persistent ordered map, and the overlay that collects one batch's writes.

pub mod map;
pub mod overlay;
pub(crate) mod writes;
