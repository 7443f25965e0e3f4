//! See `logstead::fuzzing::journal`.

#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| logstead::fuzzing::journal(data));
