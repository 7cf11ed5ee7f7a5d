//! `Debug` for types with secrets, or with fields that cannot be printed.

/// Implements `Debug` with only the listed fields. Fields after `;` are secrets, and the output
/// shows only whether they are set. `field: function` shows the function's result instead of the
/// field.
macro_rules! debug_fields {
    ($type:ident { $($shown:ident $(: $view:expr)?),* $(; $($secret:ident),*)? }) => {
        impl std::fmt::Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($type))
                    $(.field(stringify!($shown), $(&$view)?(&self.$shown)))*
                    $($(.field(stringify!($secret), &$crate::debug::redact(&self.$secret)))*)?
                    .finish_non_exhaustive()
            }
        }
    };
}

pub(crate) fn redact<T: Default + PartialEq>(secret: &T) -> &'static str {
    if *secret == T::default() { "<empty>" } else { "<hidden>" }
}
