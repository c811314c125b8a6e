//! What is released keeps working: its data opens (`released/mod.rs`), its nodes run next to new ones (`upgrade/mod.rs`), and so do
//! scripts (`settings.rs`), clients (`requests.rs`) and projects (`projects.rs`) that were written for it. The released binary is the
//! reference. `cargo xtask stress compatibility` also runs that release's own tests.

mod help;
mod projects;
mod released;
mod requests;
mod settings;
mod upgrade;
