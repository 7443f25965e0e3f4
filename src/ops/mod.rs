//! What reaches a store from outside: archives, the inbox, and what the command and the fuzz targets call. This folder
//! may import the exports of `lib.rs`, and all other folders except `bin`.
//!
//! Inside the folder, a module imports only from earlier lines of this list:
//! 1. `archive`
//! 2. `inspect`
//! 3. `inbox` and `shell`
//! 4. `fuzzing`

pub mod archive;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod inbox;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod inspect;
#[cfg(feature = "cli")]
pub mod shell;
