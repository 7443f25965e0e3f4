//! Texts, arrays and results in the forms that C uses.

use std::borrow::Cow;
use std::ffi::{CStr, c_char, c_void};
use std::mem::MaybeUninit;

/// A text of the caller, or null. Only C creates one.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(super) struct Text(*const c_char);

impl Text {
    pub(super) fn bytes(&self) -> Option<&[u8]> {
        if self.0.is_null() {
            return None;
        }
        // SAFETY: by the contract, a text ends with a zero and is valid during the call that got it.
        Some(unsafe { CStr::from_ptr(self.0) }.to_bytes())
    }

    pub(super) fn get(&self) -> Option<Cow<'_, str>> {
        self.bytes().map(String::from_utf8_lossy)
    }

    /// Returns the text, which is empty for null.
    pub(super) fn string(&self) -> String {
        self.get().unwrap_or_default().into_owned()
    }
}

/// A place for a result, or null.
pub(super) type Out<'a, T> = Option<&'a mut MaybeUninit<T>>;

pub(super) fn put<T>(out: Out<'_, T>, value: T) {
    if let Some(out) = out {
        out.write(value);
    }
}

/// A value of the program, which it gets back in its callbacks.
#[derive(Clone, Copy, Default)]
#[repr(transparent)]
pub(super) struct Opaque(pub(super) usize);

impl super::Failure for Opaque {
    fn after(_: crate::error::Error) -> Opaque {
        Opaque(0)
    }
}

/// The start of an array of the caller, or null. Only C creates one.
#[repr(transparent)]
pub(super) struct Array<T>(*const T);

impl<T> Array<T> {
    /// # Safety
    /// `len` must be the length that the caller has passed with this array.
    pub(super) unsafe fn get(&self, len: usize) -> Option<&[T]> {
        if self.0.is_null() {
            return None;
        }
        // SAFETY: by the contract, the array has this length and is valid during the call.
        Some(unsafe { std::slice::from_raw_parts(self.0, len) })
    }
}

impl Array<u8> {
    /// Like [`Array::get`], but a negative length means that the bytes end with a zero.
    ///
    /// # Safety
    /// As for [`Array::get`].
    pub(super) unsafe fn get_or_text(&self, len: isize) -> Option<&[u8]> {
        match usize::try_from(len) {
            // SAFETY: our caller vouches for the length.
            Ok(len) => unsafe { self.get(len) },
            Err(_) if self.0.is_null() => None,
            // SAFETY: by the contract, a negative length belongs to a text.
            Err(_) => Some(unsafe { CStr::from_ptr(self.0.cast()) }.to_bytes()),
        }
    }
}

/// A buffer of the caller for a text, or null. Only C creates one.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(super) struct Buffer(*mut u8);

/// The size of a [`Buffer`]. No function has more than one of them, so the two cannot be mixed up.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(super) struct Size(usize);

impl Size {
    /// Tells the caller how large a buffer for this text must be.
    pub(super) fn ask_for(size: &mut Size, text: &str) {
        size.0 = text.len() + 1;
    }
}

impl Buffer {
    /// Writes as much of a text as fits.
    pub(super) fn write(self, size: Size, text: &str) {
        if self.0.is_null() || size.0 == 0 {
            return;
        }
        let fits = (0..=text.len().min(size.0 - 1)).rfind(|len| text.is_char_boundary(*len)).unwrap_or(0);
        // SAFETY: by the contract, the buffer has `size` bytes, and `fits` is less.
        unsafe {
            self.0.copy_from_nonoverlapping(text.as_ptr(), fits);
            self.0.add(fits).write(0);
        }
    }
}

/// Returns a copy that ends with a zero, and that the program frees with `free` or `rd_kafka_mem_free`.
pub(super) fn allocated(bytes: &[u8]) -> *mut c_char {
    // SAFETY: `calloc` has no preconditions.
    let copy = unsafe { libc::calloc(bytes.len() + 1, 1) }.cast::<u8>();
    if !copy.is_null() {
        // SAFETY: the new memory is one byte longer than the bytes.
        unsafe { copy.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    }
    copy.cast()
}

/// Returns the pointer and the length of bytes that may be null.
pub(super) fn parts(bytes: Option<&[u8]>) -> (*const u8, usize) {
    bytes.map_or((std::ptr::null(), 0), |bytes| (bytes.as_ptr(), bytes.len()))
}

/// Values together with an array of pointers to them.
pub(super) struct Pointers<T> {
    values: Vec<T>,
    pointers: Vec<*const T>,
}

impl<T> Default for Pointers<T> {
    fn default() -> Self {
        Pointers { values: Vec::new(), pointers: Vec::new() }
    }
}

impl<T> FromIterator<T> for Pointers<T> {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> Self {
        let values: Vec<T> = values.into_iter().collect();
        Pointers { pointers: values.iter().map(std::ptr::from_ref).collect(), values }
    }
}

impl<T> Pointers<T> {
    pub(super) fn values(&self) -> &[T] {
        &self.values
    }

    /// Returns the array, and its length in `count`.
    pub(super) fn show(&self, count: Out<'_, usize>) -> *const *const T {
        put(count, self.pointers.len());
        self.pointers.as_ptr()
    }
}

exports!(
    fn rd_kafka_mem_malloc(_client: Opaque, size: usize) -> *mut c_void {
        // SAFETY: `malloc` has no preconditions.
        unsafe { libc::malloc(size) }
    }

    fn rd_kafka_mem_calloc(_client: Opaque, count: usize, size: usize) -> *mut c_void {
        // SAFETY: `calloc` has no preconditions.
        unsafe { libc::calloc(count, size) }
    }

    fn rd_kafka_mem_free(_client: Opaque, memory: *mut c_void) {
        // SAFETY: by the contract, the memory comes from this library, which has used `malloc` for it.
        unsafe { libc::free(memory) }
    }
);
