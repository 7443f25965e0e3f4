//! Walks through a value, and names each of its parts by a hash of its path.
//!
//! A part is a number, a text, a variant without content, a `None`, a field that is left out, or the beginning of a
//! collection. Its path consists of the types, variants and fields that lead to it, and of its own type. All elements
//! of a collection have the same path, because a hash map returns them in any order.
//!
//! Decoding each value would take longer than sending it. So a table of 64 KiB remembers the paths of the parts that
//! were decoded correctly, and a value that has only such parts is not decoded again. Types that choose what to read by
//! the content, such as tagged enums, are always decoded, and so are events.

use std::fmt::Display;

use serde::ser::{self, Serialize};
use serde_json::Error;

/// A visitor for the parts of a value.
pub(super) trait Parts {
    /// Returns a number for the name of a type, a variant or a field.
    fn name(name: &'static str) -> u64;

    /// Visits the part at `path`. `content` computes a hash of its number or text.
    fn add(&mut self, path: u64, content: impl FnOnce() -> u64);

    /// Called for a struct with `#[serde(flatten)]`. It is written as a map, so all its fields have the same path.
    fn add_flattened(&mut self) {}

    /// Called for a field that is left out by `#[serde(skip_serializing_if)]`.
    #[inline]
    fn add_omitted(&mut self, path: u64) {
        self.add(path, || 0);
    }

    /// Called for a NaN or an infinite number. An error ends the walk.
    fn check_non_finite(&mut self) -> Result<(), Error> {
        Ok(())
    }

    /// Called after the parts of a field of a struct.
    #[inline]
    fn end_field(&mut self, _name: &'static str) {}
}

/// Passes all parts of a value to `parts`. Their paths begin with `root`.
#[inline]
pub(super) fn walk<T: Serialize + ?Sized>(value: &T, root: u64, parts: &mut impl Parts) -> Result<(), Error> {
    value.serialize(Walk { path: root, count: 0, parts })
}

/// Returns a hash of all parts of a value with their contents.
pub(super) fn digest<T: Serialize>(value: &T) -> Result<u64, Error> {
    let mut sum = Digest(0);
    walk(value, 0, &mut sum).map(|()| sum.0)
}

struct Digest(u64);

impl Parts for Digest {
    #[inline]
    fn name(name: &'static str) -> u64 {
        hash(name.as_bytes())
    }

    #[inline]
    fn add(&mut self, path: u64, content: impl FnOnce() -> u64) {
        self.0 = self.0.wrapping_add(mix(mix(path, content()), 0));
    }
}

/// Returns a hash of the fields that are left out. Snapshots store it, so a change of this function makes them all be
/// rebuilt.
pub(super) fn omitted<T: Serialize>(value: &T) -> Result<u64, Error> {
    let mut sum = Omitted(0);
    walk(value, 0, &mut sum).map(|()| sum.0)
}

struct Omitted(u64);

impl Parts for Omitted {
    #[inline]
    fn name(name: &'static str) -> u64 {
        hash(name.as_bytes())
    }

    #[inline]
    fn add(&mut self, _: u64, _: impl FnOnce() -> u64) {}

    #[inline]
    fn add_omitted(&mut self, path: u64) {
        self.0 = self.0.wrapping_add(path);
    }
}

/// Returns the names of the fields that lead to the first NaN or infinite number of a value, if it has one. The keys of
/// maps are left out, because they can be encrypted data.
pub(super) fn fields_of_non_finite<T: Serialize>(value: &T) -> Option<Vec<&'static str>> {
    let mut search = NonFinite(None);
    let _ = walk(value, 0, &mut search);
    search.0
}

/// The walk ends with an error at the number, so each field that ends after it is one that contains it.
struct NonFinite(Option<Vec<&'static str>>);

impl Parts for NonFinite {
    fn name(_: &'static str) -> u64 {
        0
    }

    fn add(&mut self, _: u64, _: impl FnOnce() -> u64) {}

    fn check_non_finite(&mut self) -> Result<(), Error> {
        self.0 = Some(Vec::new());
        Err(ser::Error::custom("the search is over"))
    }

    fn end_field(&mut self, name: &'static str) {
        self.0.iter_mut().for_each(|fields| fields.insert(0, name));
    }
}

#[inline]
pub(super) fn mix(hash: u64, number: u64) -> u64 {
    (hash.rotate_left(29) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[inline]
fn hash(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let rest = rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    words.iter().fold(mix(bytes.len() as u64, rest), |hash, word| mix(hash, u64::from_le_bytes(*word)))
}

/// The steps of a path that have no name of their own: the types of serde's data model, the keys of maps, and omitted
/// fields.
#[derive(Clone, Copy)]
enum PathStep {
    Bool = 1,
    Signed,
    Unsigned,
    Float,
    Char,
    Text,
    Bytes,
    None,
    Some,
    Unit,
    Sequence,
    Tuple,
    Map,
    Key,
    LeftOut,
}

struct Walk<'p, P> {
    path: u64,
    /// How many elements of a tuple were visited.
    count: u64,
    parts: &'p mut P,
}

impl<P: Parts> Walk<'_, P> {
    #[inline]
    fn step(self, step: u64) -> Self {
        Walk { path: mix(self.path, step), ..self }
    }

    #[inline]
    fn named(self, name: &'static str) -> Self {
        self.step(P::name(name))
    }

    /// Adds a leaf part. `class` distinguishes parts with the same step that JSON can treat differently, such as
    /// integers of different widths.
    #[inline]
    fn part(self, step: PathStep, class: usize, content: impl FnOnce() -> u64) -> Result<(), Error> {
        self.parts.add(mix(self.path, (class as u64) << 8 | step as u64), content);
        Ok(())
    }

    /// Passes a float of `bytes` bytes to the visitor, with its path: a hash of the fields and types that lead to it in
    /// the value. NaN and each of the two infinities get other paths than finite numbers, because JSON cannot express
    /// them.
    #[inline]
    fn float(self, number: f64, bytes: usize) -> Result<(), Error> {
        let class = if number.is_finite() {
            0
        } else if number.is_nan() {
            1
        } else if number > 0.0 {
            2
        } else {
            3
        };
        if class != 0 {
            self.parts.check_non_finite()?;
        }
        // The second argument goes into the path, and has the size of the float and its `class`. The closure gives the
        // content, which is the same for all NaNs, whatever their bits.
        self.part(PathStep::Float, bytes << 2 | class, || if number.is_nan() { 0 } else { number.to_bits() })
    }

    /// Begins a collection. It is a part itself, because it can be empty.
    #[inline]
    fn collection(self, step: PathStep) -> Result<Self, Error> {
        let inner = self.step(step as u64);
        inner.parts.add(inner.path, || 0);
        Ok(inner)
    }

    /// Begins a struct or a tuple. One without fields is added as a part itself.
    #[inline]
    fn fields(self, count: usize) -> Result<Self, Error> {
        if count == 0 { self.collection(PathStep::Tuple) } else { Ok(self) }
    }

    #[inline]
    fn visit<T: Serialize + ?Sized>(&mut self, step: u64, value: &T) -> Result<(), Error> {
        walk(value, mix(self.path, step), self.parts)
    }
}

macro_rules! integers {
    ($step:expr; $($method:ident $integer:ty),*) => {$(
        #[inline]
        fn $method(self, number: $integer) -> Result<(), Error> {
            self.part($step, size_of::<$integer>(), || hash(&number.to_le_bytes()))
        }
    )*};
}

impl<P: Parts> ser::Serializer for Walk<'_, P> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    integers!(PathStep::Signed; serialize_i8 i8, serialize_i16 i16, serialize_i32 i32, serialize_i64 i64);
    integers!(PathStep::Unsigned; serialize_u8 u8, serialize_u16 u16, serialize_u32 u32, serialize_u64 u64);
    integers!(PathStep::Signed; serialize_i128 i128);
    integers!(PathStep::Unsigned; serialize_u128 u128);

    fn serialize_bool(self, value: bool) -> Result<(), Error> {
        self.part(PathStep::Bool, 0, || value.into())
    }

    fn serialize_f32(self, number: f32) -> Result<(), Error> {
        self.float(number.into(), size_of::<f32>())
    }

    fn serialize_f64(self, number: f64) -> Result<(), Error> {
        self.float(number, size_of::<f64>())
    }

    fn serialize_char(self, value: char) -> Result<(), Error> {
        self.part(PathStep::Char, 0, || value.into())
    }

    fn serialize_str(self, text: &str) -> Result<(), Error> {
        self.part(PathStep::Text, 0, || hash(text.as_bytes()))
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<(), Error> {
        self.part(PathStep::Text, 0, || hash(value.to_string().as_bytes()))
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<(), Error> {
        self.part(PathStep::Bytes, 0, || hash(bytes))
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.part(PathStep::None, 0, || 0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self.step(PathStep::Some as u64))
    }

    fn serialize_unit(self) -> Result<(), Error> {
        self.part(PathStep::Unit, 0, || 0)
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<(), Error> {
        self.named(name).serialize_unit()
    }

    fn serialize_unit_variant(self, name: &'static str, _: u32, variant: &'static str) -> Result<(), Error> {
        self.named(name).named(variant).serialize_unit()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.named(name))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.named(name).named(variant))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        self.collection(PathStep::Sequence)
    }

    fn serialize_tuple(self, count: usize) -> Result<Self, Error> {
        self.step((count as u64) << 8 | PathStep::Tuple as u64).fields(count)
    }

    fn serialize_tuple_struct(self, name: &'static str, count: usize) -> Result<Self, Error> {
        self.named(name).serialize_tuple(count)
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        count: usize,
    ) -> Result<Self, Error> {
        self.named(name).named(variant).serialize_tuple(count)
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self, Error> {
        // serde passes no length for a flattened struct.
        if length.is_none() {
            self.parts.add_flattened();
        }
        self.collection(PathStep::Map)
    }

    fn serialize_struct(self, name: &'static str, count: usize) -> Result<Self, Error> {
        self.named(name).fields(count)
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        count: usize,
    ) -> Result<Self, Error> {
        self.named(name).named(variant).fields(count)
    }
}

impl<P: Parts> ser::SerializeSeq for Walk<'_, P> {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        walk(value, self.path, self.parts)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

impl<P: Parts> ser::SerializeMap for Walk<'_, P> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.visit(PathStep::Key as u64, key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        walk(value, self.path, self.parts)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

macro_rules! tuples {
    ($($kind:ident $method:ident),*) => {$(
        impl<P: Parts> ser::$kind for Walk<'_, P> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
                self.count += 1;
                self.visit(self.count, value)
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

tuples!(SerializeTuple serialize_element, SerializeTupleStruct serialize_field, SerializeTupleVariant serialize_field);

macro_rules! structs {
    ($($kind:ident),*) => {$(
        impl<P: Parts> ser::$kind for Walk<'_, P> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), Error> {
                let visited = self.visit(P::name(name), value);
                self.parts.end_field(name);
                visited
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), Error> {
                self.parts.add_omitted(mix(mix(self.path, P::name(name)), PathStep::LeftOut as u64));
                Ok(())
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

structs!(SerializeStruct, SerializeStructVariant);
