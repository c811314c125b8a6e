//! Who a caller is and what it may do, and how its credentials stay away from modules.

pub mod authentication;
pub mod authorization;
pub mod browser;
pub mod client_ca;
pub mod client_certificate;
pub mod credentials;
pub mod host_name;
