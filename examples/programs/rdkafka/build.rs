//! Compiles the functions with a variable number of arguments, which stable Rust cannot define.

fn main() {
    println!("cargo::rerun-if-changed=src/ffi/variadic.c");
    cc::Build::new().file("src/ffi/variadic.c").compile("logstead_rdkafka_variadic");
}
