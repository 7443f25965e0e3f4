//! The C functions of librdkafka. They only convert arguments and results, and call the program's callbacks.
//!
//! The functions are private, so only C can call them. They rely on what librdkafka's interface demands of a caller,
//! which the comments here call "the contract": a handle comes from this library and was not destroyed, a text ends
//! with a zero, and a pointer with a length is valid for that length. So a handle is declared as a reference, or as a
//! `Box` where the call takes it over, and with `Option` where it may be null.
//!
//! Invariants:
//! - Each function is defined with [`exports`], so no panic reaches C. Each function of the program is a `Foreign`.
//! - Each pointer that C gets is owned by an object that it destroys, or is static, or comes from `malloc`.

/// Defines C functions. If one panics, it returns the [`Failure`] of its result.
macro_rules! exports {
    ($($(#[$doc:meta])* fn $name:ident($($argument:ident: $type:ty),* $(,)?) $(-> $result:ty)? $body:block)*) => {$(
        $(#[$doc])*
        // SAFETY: the name is librdkafka's, in place of which this library is linked.
        #[unsafe(no_mangle)]
        #[allow(non_snake_case, reason = "the names are librdkafka's")]
        extern "C" fn $name($($argument: $type),*) $(-> $result)? {
            $crate::ffi::guarded(stringify!($name), move || $(-> $result)? { $body })
        }
    )*};
}

/// Defines functions that differ only in their names.
macro_rules! alike {
    ($($($name:ident)|+: fn $arguments:tt -> $result:ty $body:block)*) => {
        $($(exports!(fn $name $arguments -> $result $body);)+)*
    };
}

mod admin;
mod answers;
mod callback;
mod client;
mod conf;
mod consumer;
mod errors;
mod events;
mod lists;
mod messages;
mod metadata;
mod mock;
mod producer;
mod queues;
mod raw;
mod refused;

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::error::{Code, Error};

/// Provides the value that an exported function returns after a panic.
trait Failure {
    fn after(error: Error) -> Self;
}

fn guarded<T: Failure>(function: &str, run: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
        let error =
            Code::_FAIL.because(format!("{function} has panicked, which is a fault of logstead-rdkafka"));
        crate::base::print(&error.text);
        T::after(error)
    })
}

macro_rules! failures {
    ($($(<$generic:ident>)? for $type:ty => $value:expr,)*) => {$(
        impl $(<$generic>)? Failure for $type {
            fn after(_: Error) -> Self {
                $value
            }
        }
    )*};
}

failures! {
    for () => {},
    for Code => Code::_FAIL,
    for i16 => -1,
    for u16 => 0,
    for i32 => -1,
    for i64 => -1,
    for isize => -1,
    for usize => 0,
    <T> for *const T => std::ptr::null(),
    <T> for *mut T => std::ptr::null_mut(),
    <T> for Option<T> => None,
}

#[cfg(test)]
mod tests {
    use super::errors::Outcome;
    use super::*;

    #[test]
    fn a_panic_becomes_an_error_and_never_a_success() {
        assert_eq!(guarded::<Code>("f", || panic!("a fault")), Code::_FAIL);
        assert!(guarded::<*const u8>("f", || panic!("a fault")).is_null());
        let outcome = guarded::<Outcome>("rd_kafka_f", || panic!("a fault"));
        assert!(
            outcome.0.is_some_and(|error| error.text.to_string_lossy().contains("rd_kafka_f has panicked"))
        );
    }
}
