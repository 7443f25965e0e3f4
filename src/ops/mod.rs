//! What reaches a store from outside: archives, the inbox, and what the command and the fuzz targets call.
//! It may import every other folder.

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
