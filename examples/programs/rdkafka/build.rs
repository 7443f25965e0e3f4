//! Compiles what stable Rust cannot define: variadic functions, and a wrapper of `pthread_create`.

fn main() {
    println!("cargo::rerun-if-changed=src/ffi/variadic.c\ncargo::rerun-if-changed=src/ffi/signals.c");
    println!("cargo::rustc-link-arg-cdylib=-Wl,--wrap=pthread_create,--undefined=__wrap_pthread_create");
    cc::Build::new().files(["src/ffi/variadic.c", "src/ffi/signals.c"]).compile("logstead_rdkafka_c");
}
