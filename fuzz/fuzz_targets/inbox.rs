//! See `logstead::fuzzing::inbox`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| logstead::fuzzing::inbox(data));
