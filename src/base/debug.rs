//! The `Debug` form of handles, whose other fields are large, have no such form, or must not be shown.

/// Implements `Debug` with these fields and `..`, as in `debug_fields!(Log, self => dir: self.dir)`.
macro_rules! debug_fields {
    (
        $name:ident $(<$($lifetime:lifetime,)? $($parameter:ident),*>)?,
        $this:ident => $($field:ident: $value:expr),*
    ) => {
        impl$(<$($parameter),*>)? std::fmt::Debug for $name$(<$($lifetime,)? $($parameter),*>)? {
            fn fmt(&$this, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name))$(.field(stringify!($field), &$value))*.finish_non_exhaustive()
            }
        }
    };
}

pub(crate) use debug_fields;
