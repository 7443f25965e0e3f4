//! Cargo needs a target before the tests are copied here.
