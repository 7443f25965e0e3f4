//! Error codes and error objects, and the version.

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char};
use std::ptr;
use std::sync::LazyLock;

use super::Failure;
use super::raw::{Buffer, Out, Size, Text, put};
use crate::error::{Code, Consequence, Error, NAMES, Result};
use crate::message::c_text;

/// Exports a function of `variadic.c`. A shared library of Rust exports only functions that Rust has defined.
macro_rules! export_variadic {
    ($name:ident, $in_c:ident) => {
        // SAFETY: the function is only jumped to, so its declared arguments do not matter.
        unsafe extern "C" {
            fn $in_c();
        }

        // SAFETY: the name is librdkafka's, and a jump leaves the registers and the stack as the caller has set them.
        #[unsafe(no_mangle)]
        #[unsafe(naked)]
        unsafe extern "C" fn $name() {
            #[cfg(target_arch = "x86_64")]
            std::arch::naked_asm!("jmp {}@PLT", sym $in_c);
            #[cfg(target_arch = "aarch64")]
            std::arch::naked_asm!("b {}", sym $in_c);
        }
    };
}

export_variadic!(rd_kafka_producev, logstead_rdkafka_producev);
export_variadic!(rd_kafka_error_new, logstead_rdkafka_error_new);

/// `rd_kafka_error_t`.
pub(super) struct ErrorObject {
    pub(super) code: Code,
    pub(super) text: CString,
    pub(super) consequence: Consequence,
}

impl From<Error> for ErrorObject {
    fn from(error: Error) -> ErrorObject {
        ErrorObject { code: error.code, text: c_text(&error.text), consequence: error.consequence }
    }
}

/// The result of a function that returns an error object, or null.
#[repr(transparent)]
pub(super) struct Outcome(pub(super) Option<Box<ErrorObject>>);

impl From<Result<()>> for Outcome {
    fn from(result: Result<()>) -> Outcome {
        Outcome(result.err().map(|error| Box::new(error.into())))
    }
}

impl Failure for Outcome {
    fn after(error: Error) -> Outcome {
        Err(error).into()
    }
}

/// Returns the code of a result, and writes the text of an error.
pub(super) fn explain(result: Result<()>, buffer: Buffer, size: Size) -> Code {
    Code::of(&result.inspect_err(|error| buffer.write(size, &error.text)))
}

/// `struct rd_kafka_err_desc`. The references are thin, and are only read by C.
#[repr(C)]
struct Description {
    code: Code,
    name: Option<&'static u8>,
    text: Option<&'static u8>,
}

/// The name and the text of each entry of [`NAMES`].
static TEXTS: LazyLock<Vec<[CString; 2]>> = LazyLock::new(|| {
    let text = |code: Code, name: &str| {
        let origin = if code.0 < Code::_END.0 { "client: " } else { "" };
        format!("{origin}{}", name.trim_start_matches('_').replace('_', " ").to_lowercase())
    };
    NAMES.iter().map(|(code, name)| [c_text(name), c_text(&text(*code, name))]).collect()
});

/// Has an entry for each number from the first code to the last. Python's client relies on the empty ones.
static DESCRIPTIONS: LazyLock<Vec<Description>> = LazyLock::new(|| {
    let describe = |number| {
        let Some([name, text]) = texts(Code(number)) else {
            return Description { code: Code::NO_ERROR, name: None, text: None };
        };
        let is_limit = [Code::_BEGIN, Code::_END].contains(&Code(number));
        let first = |text: &'static CString| text.as_bytes_with_nul().first();
        let text = if is_limit { None } else { first(text) };
        Description { code: Code(number), name: first(name), text }
    };
    (NAMES[0].0.0..=NAMES[NAMES.len() - 1].0.0).map(describe).collect()
});

fn texts(code: Code) -> Option<&'static [CString; 2]> {
    TEXTS.get(NAMES.binary_search_by_key(&code.0, |(known, _)| known.0).ok()?)
}

fn name_of(code: Code) -> &'static CStr {
    texts(code).map_or(c"UNKNOWN_CODE", |[name, _]| name)
}

pub(super) fn text_of(code: Code) -> &'static CStr {
    texts(code).map_or(c"unknown error code", |[_, text]| text)
}

thread_local! {
    static LAST_ERROR: Cell<Code> = const { Cell::new(Code::NO_ERROR) };
}

/// The values of `errno` that the oldest functions set, with their codes.
const ERRNOS: [(i32, Code); 8] = [
    (libc::ENOBUFS, Code::_QUEUE_FULL),
    (libc::EMSGSIZE, Code::MSG_SIZE_TOO_LARGE),
    (libc::ESRCH, Code::_UNKNOWN_PARTITION),
    (libc::ENOENT, Code::_UNKNOWN_TOPIC),
    (libc::ETIMEDOUT, Code::_TIMED_OUT),
    (libc::ECANCELED, Code::_FATAL),
    (libc::ENOSYS, Code::_NOT_IMPLEMENTED),
    (libc::EINVAL, Code::_INVALID_ARG),
];

/// Sets `rd_kafka_last_error` and `errno`. Returns 0, or -1 for an error.
pub(super) fn set_last_error(code: Code) -> i32 {
    LAST_ERROR.set(code);
    if code == Code::NO_ERROR {
        return 0;
    }
    let errno = ERRNOS.iter().find(|(_, known)| *known == code).map_or(libc::EIO, |(errno, _)| *errno);
    // SAFETY: the location of this thread's `errno` is always valid.
    unsafe { libc::__errno_location().write(errno) };
    -1
}

fn has(error: Option<&ErrorObject>, consequence: Consequence) -> i32 {
    error.is_some_and(|error| error.consequence == consequence).into()
}

exports!(
    /// The version of librdkafka whose interface this is.
    fn rd_kafka_version() -> i32 {
        0x0210_00ff
    }

    fn rd_kafka_version_str() -> *const c_char {
        c"2.16.0-logstead".as_ptr()
    }

    fn rd_kafka_get_debug_contexts() -> *const c_char {
        c"all".as_ptr()
    }

    fn rd_kafka_get_err_descs(descriptions: Out<'_, *const Description>, count: Out<'_, usize>) {
        put(descriptions, DESCRIPTIONS.as_ptr());
        put(count, DESCRIPTIONS.len());
    }

    fn rd_kafka_err2name(code: Code) -> *const c_char {
        name_of(code).as_ptr()
    }

    fn rd_kafka_err2str(code: Code) -> *const c_char {
        text_of(code).as_ptr()
    }

    fn rd_kafka_last_error() -> Code {
        LAST_ERROR.get()
    }

    fn rd_kafka_errno() -> i32 {
        std::io::Error::last_os_error().raw_os_error().unwrap_or_default()
    }

    fn rd_kafka_errno2err(errno: i32) -> Code {
        ERRNOS.iter().find(|(known, _)| *known == errno).map_or(Code::_FAIL, |(_, code)| *code)
    }

    /// The second half of `rd_kafka_error_new`.
    fn logstead_rdkafka_error_of_text(code: Code, text: Text) -> Outcome {
        Err(code.because(text.string())).into()
    }

    fn rd_kafka_error_code(error: Option<&ErrorObject>) -> Code {
        error.map_or(Code::NO_ERROR, |error| error.code)
    }

    fn rd_kafka_error_name(error: Option<&ErrorObject>) -> *const c_char {
        error.map_or(c"", |error| name_of(error.code)).as_ptr()
    }

    fn rd_kafka_error_string(error: Option<&ErrorObject>) -> *const c_char {
        error
            .map_or(c"", |error| if error.text.is_empty() { text_of(error.code) } else { &error.text })
            .as_ptr()
    }

    fn rd_kafka_error_is_fatal(error: Option<&ErrorObject>) -> i32 {
        has(error, Consequence::Fatal)
    }

    fn rd_kafka_error_is_retriable(error: Option<&ErrorObject>) -> i32 {
        has(error, Consequence::Retry)
    }

    fn rd_kafka_error_txn_requires_abort(error: Option<&ErrorObject>) -> i32 {
        has(error, Consequence::AbortTransaction)
    }

    fn rd_kafka_error_destroy(error: Option<Box<ErrorObject>>) {
        drop(error);
    }
);

/// Returns the text of an error, or null.
pub(super) fn text_or_null(error: Option<&ErrorObject>) -> *const c_char {
    error.map_or(ptr::null(), |error| error.text.as_ptr())
}
