//! Implementations of `Display` that several types have in common.

/// Implements `Display` for each newtype by displaying its inner value.
macro_rules! display_inner {
    ($($name:ident),+) => {$(
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(&self.0, f)
            }
        }
    )+};
}

/// Displays each variant of an enum as a fixed text.
macro_rules! display_names {
    ($name:ident: $($variant:ident => $text:literal,)+) => {
        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(match self { $(Self::$variant => $text,)+ })
            }
        }
    };
}

pub(super) use {display_inner, display_names};
