//! Reads fields from the front of bytes that come from outside.

/// The bytes that were not read yet. Each method returns `None` if too few bytes remain.
#[derive(Debug)]
pub(crate) struct Input<'b>(pub(crate) &'b [u8]);

impl<'b> Input<'b> {
    pub(crate) fn bytes(&mut self, len: usize) -> Option<&'b [u8]> {
        self.0.split_off(..len)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    /// Reads a big-endian integer.
    pub(crate) fn number<T: Number>(&mut self) -> Option<T> {
        T::read(self)
    }

    /// Reads a length of the type `T`, and that many bytes.
    pub(crate) fn counted<T: Number + TryInto<usize>>(&mut self) -> Option<&'b [u8]> {
        let len = self.number::<T>()?.try_into().ok()?;
        self.bytes(len)
    }
}

pub(crate) trait Number: Sized {
    fn read(input: &mut Input<'_>) -> Option<Self>;
}

macro_rules! numbers {
    ($($type:ty),*) => {$(
        impl Number for $type {
            fn read(input: &mut Input<'_>) -> Option<Self> {
                input.array().map(Self::from_be_bytes)
            }
        }
    )*};
}

numbers!(u8, i8, i16, u32, i32, u64, i64);
