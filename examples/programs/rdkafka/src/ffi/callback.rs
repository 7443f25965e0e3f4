//! Calling the program. A callback may end its thread with `pthread_exit`, as Python does with its daemon threads at
//! exit. That unwinds the stack, and the process would abort at the first `catch_unwind`. So the stack seems to end
//! where the program is called. The thread then ends, and leaks what our frames own, as it does in librdkafka.

/// A function of the program, which must be declared as `C-unwind`.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(super) struct Foreign<F>(F);

impl<F> Foreign<F> {
    /// Calls the function through `call`, which must not panic. No lock may be held.
    pub(super) fn call<T>(self, call: impl FnOnce(F) -> T) -> T {
        extern "C-unwind" fn run(once: &mut &mut dyn FnMut()) {
            once();
        }
        let mut parts = Some((call, self.0));
        let mut result = None;
        let mut once = || result = parts.take().map(|(call, function)| call(function));
        as_last_frame(&mut (&mut once as &mut dyn FnMut()), run);
        result.expect("the closure has run")
    }
}

/// Calls `run(once)` from a frame whose caller an unwinder cannot find. Other processors get a plain call.
// SAFETY: this follows the calling convention: it aligns the stack, and keeps its return address.
#[cfg_attr(any(target_arch = "x86_64", target_arch = "aarch64"), unsafe(naked))]
extern "C" fn as_last_frame(once: &mut &mut dyn FnMut(), run: extern "C-unwind" fn(&mut &mut dyn FnMut())) {
    #[cfg(target_arch = "x86_64")]
    std::arch::naked_asm!(
        ".cfi_startproc; .cfi_undefined rip; push rax; call rsi; pop rax; ret; .cfi_endproc"
    );
    #[cfg(target_arch = "aarch64")]
    std::arch::naked_asm!(
        ".cfi_startproc; .cfi_undefined lr; str lr, [sp, -16]!; blr x1; ldr lr, [sp], 16; ret; .cfi_endproc"
    );
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    run(once);
}
