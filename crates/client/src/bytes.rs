//! Converts keys and values to bytes.

use bytes::Bytes;

/// Anything that can be a key or a value.
///
/// `Bytes`, `Vec<u8>` and `String` are converted without copying; `&str`, `&[u8]` and arrays are
/// copied.
pub trait IntoBytes {
    /// Converts `self` into `Bytes`.
    fn into_bytes(self) -> Bytes;
}

macro_rules! owned {
    ($($type:ty)*) => {
        $(impl IntoBytes for $type {
            fn into_bytes(self) -> Bytes {
                Bytes::from(self)
            }
        })*
    };
}

macro_rules! borrowed {
    ($($type:ty)*) => {
        $(impl IntoBytes for $type {
            fn into_bytes(self) -> Bytes {
                Bytes::copy_from_slice(self.as_ref())
            }
        })*
    };
}

owned! { Bytes String Vec<u8> Box<[u8]> }
borrowed! { &str &[u8] &String &Vec<u8> }

impl IntoBytes for &Bytes {
    fn into_bytes(self) -> Bytes {
        self.clone()
    }
}

impl<const N: usize> IntoBytes for [u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

impl<const N: usize> IntoBytes for &[u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self)
    }
}
