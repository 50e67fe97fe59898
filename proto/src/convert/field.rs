//! The `Field` trait, which converts a single field to and from protobuf, and the macros that generate the
//! conversions of whole messages from tables.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use statedb::{
    AccessMask, ClientGuid, ClusterVersion, CreateGuid, CreateOptions, Directory, DurableFileId, ImageDigest,
    LeaseEpoch, LeaseKey, LeaseState, Millis, NameHash, PublicAddress, ShareAccess, Sid, Site,
};
pub(super) use statedb::{Incarnation, Instance, NodeId, ShareName, Timestamp};

pub(super) use super::required;
pub(super) use crate::WireError;

/// The location of an error: the name of the message and the name of the field.
pub(super) type At = (&'static str, &'static str);

/// Converts between a validated Rust type and `P`, the type that represents it in a protobuf field.
pub(super) trait Field<P>: Sized {
    fn encode(&self) -> P;

    fn decode(value: P, at: At) -> Result<Self, WireError>;
}

pub(super) fn invalid((message, field): At, what: String) -> WireError {
    WireError { message, field, what }
}

/// Converts a message to its checked type, whether or not that conversion can fail.
pub(super) fn converted<P, T: TryFrom<P>>(message: P) -> Result<T, WireError>
where
    WireError: From<T::Error>,
{
    Ok(message.try_into()?)
}

impl From<Infallible> for WireError {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

macro_rules! unchanged {
    ($($type:ty),+) => {$(
        impl Field<$type> for $type {
            fn encode(&self) -> $type {
                self.clone()
            }

            fn decode(value: $type, _: At) -> Result<Self, WireError> {
                Ok(value)
            }
        }
    )+};
}
unchanged!(bool, i64, u32, u64, Vec<u8>);

/// Implements `Field` for newtypes. The table groups them by their type in protobuf messages.
macro_rules! newtypes {
    ($($pb:ty: $($newtype:ident)+;)+) => {$($(
        impl Field<$pb> for $newtype {
            fn encode(&self) -> $pb {
                self.0.encode()
            }

            fn decode(value: $pb, at: At) -> Result<Self, WireError> {
                Field::decode(value, at).map(Self)
            }
        }
    )+)+};
}
newtypes! {
    u32: AccessMask ClusterVersion CreateOptions LeaseEpoch LeaseState ShareAccess;
    u64: DurableFileId ImageDigest Incarnation Millis NameHash NodeId Site Timestamp;
    Vec<u8>: ClientGuid CreateGuid Instance LeaseKey;
    String: Sid;
}

impl Field<u32> for u16 {
    fn encode(&self) -> u32 {
        (*self).into()
    }

    fn decode(value: u32, at: At) -> Result<Self, WireError> {
        value.try_into().map_err(|_| invalid(at, format!("{value} exceeds {}", Self::MAX)))
    }
}

/// A GUID or a lease key.
impl<const LEN: usize> Field<Vec<u8>> for [u8; LEN] {
    fn encode(&self) -> Vec<u8> {
        self.to_vec()
    }

    fn decode(value: Vec<u8>, at: At) -> Result<Self, WireError> {
        value.try_into().map_err(|value: Vec<u8>| invalid(at, format!("{} bytes, not {LEN}", value.len())))
    }
}

impl Field<Vec<u8>> for Arc<[u8]> {
    fn encode(&self) -> Vec<u8> {
        self.to_vec()
    }

    fn decode(value: Vec<u8>, _: At) -> Result<Self, WireError> {
        Ok(value.into())
    }
}

macro_rules! texts {
    ($($type:ty: $new:expr;)+) => {$(
        impl Field<String> for $type {
            fn encode(&self) -> String {
                self.to_string()
            }

            fn decode(value: String, _: At) -> Result<Self, WireError> {
                Ok($new(value.as_str()))
            }
        }
    )+};
}
texts! {
    Arc<str>: Arc::from;
    Directory: Directory::new;
    PublicAddress: PublicAddress::new;
    ShareName: ShareName::new;
}

impl<P, T: Field<P>> Field<Option<P>> for Option<T> {
    fn encode(&self) -> Option<P> {
        self.as_ref().map(T::encode)
    }

    fn decode(value: Option<P>, at: At) -> Result<Self, WireError> {
        value.map(|value| T::decode(value, at)).transpose()
    }
}

impl<P, T: Field<P>> Field<Box<P>> for Box<T> {
    fn encode(&self) -> Box<P> {
        Box::new(T::encode(self))
    }

    fn decode(value: Box<P>, at: At) -> Result<Self, WireError> {
        T::decode(*value, at).map(Box::new)
    }
}

impl<P, T: Field<P>> Field<Vec<P>> for Vec<T> {
    fn encode(&self) -> Vec<P> {
        self.iter().map(T::encode).collect()
    }

    fn decode(value: Vec<P>, at: At) -> Result<Self, WireError> {
        value.into_iter().map(|value| T::decode(value, at)).collect()
    }
}

impl<P, T: Field<P> + Ord> Field<Vec<P>> for BTreeSet<T> {
    fn encode(&self) -> Vec<P> {
        self.iter().map(T::encode).collect()
    }

    fn decode(value: Vec<P>, at: At) -> Result<Self, WireError> {
        value.into_iter().map(|value| T::decode(value, at)).collect()
    }
}

/// Implements `Field` for types that are represented as a message or a oneof. A missing field is an error.
macro_rules! message_fields {
    ($($checked:ident = $pb:ty),+) => {$(
        impl From<$checked> for $pb {
            fn from(value: $checked) -> Self {
                (&value).into()
            }
        }

        impl Field<$pb> for $checked {
            fn encode(&self) -> $pb {
                self.into()
            }

            fn decode(value: $pb, _: At) -> Result<Self, WireError> {
                converted(value)
            }
        }

        impl Field<Option<$pb>> for $checked {
            fn encode(&self) -> Option<$pb> {
                Some(self.into())
            }

            fn decode(value: Option<$pb>, (message, field): At) -> Result<Self, WireError> {
                converted(required(message, field, value)?)
            }
        }
    )+};
}

/// Implements the conversions between a validated Rust type and a protobuf message with the same fields.
/// Fields that have another name in protobuf are listed last, as `rust_name = protobuf_name`. Fields that
/// need their own conversion code go into an optional second block, after a `+`.
macro_rules! messages {
    ($($checked:ident = $module:ident::$message:ident {
        $($same:ident),* $(; $($field:ident = $pb_field:ident),+)?
    } $(+ {
        $(encode($value:pat) { $($encoded:ident: $encode:expr),+ })?
        $(decode($decodable:ident) { $($decoded:ident: $decode:expr),+ })?
    })?)+) => {$(
        impl From<&$checked> for $module::$message {
            fn from(value: &$checked) -> Self {
                $($(let $value = value;)?)?
                Self {
                    $($same: value.$same.encode(),)*
                    $($($pb_field: value.$field.encode(),)+)?
                    $($($($encoded: $encode,)+)?)?
                }
            }
        }

        impl TryFrom<$module::$message> for $checked {
            type Error = WireError;

            fn try_from(message: $module::$message) -> Result<Self, WireError> {
                const MESSAGE: &str = stringify!($message);
                $($(let $decodable = &message; $(let $decoded = $decode;)+)?)?
                Ok(Self {
                    $($same: Field::decode(message.$same, (MESSAGE, stringify!($same)))?,)*
                    $($($field: Field::decode(message.$pb_field, (MESSAGE, stringify!($pb_field)))?,)+)?
                    $($($($decoded,)+)?)?
                })
            }
        }

        message_fields!($checked = $module::$message);
    )+};
}

/// Implements the conversions between an enumeration with data and a oneof:
///
/// - `empty` variants have no data;
/// - `value` variants have one unnamed value;
/// - `one` variants have one named field, which the oneof holds directly;
/// - `message` variants have named fields, which the oneof holds in a message.
macro_rules! oneofs {
    ($($checked:ident = $pb:ty {
        $(empty: $($empty:ident)+;)?
        $(value: $($value:ident)+;)?
        $(one: $($one:ident { $one_field:ident } = $pb_one:ident),+;)?
        $(message: $($variant:ident = $module:ident::$message:ident {
            $($same:ident),* $(; $($field:ident = $pb_field:ident),+)?
        })+)?
    })+) => {$(
        impl From<&$checked> for $pb {
            fn from(value: &$checked) -> Self {
                match value {
                    $($($checked::$empty => Self::$empty(Default::default()),)+)?
                    $($($checked::$value(value) => Self::$value(value.encode()),)+)?
                    $($($checked::$one { $one_field } => Self::$pb_one($one_field.encode()),)+)?
                    $($($checked::$variant { $($same,)* $($($field),+)? } => Self::$variant($module::$message {
                        $($same: $same.encode(),)*
                        $($($pb_field: $field.encode(),)+)?
                    }),)+)?
                }
            }
        }

        impl TryFrom<$pb> for $checked {
            type Error = WireError;

            fn try_from(value: $pb) -> Result<Self, WireError> {
                type Pb = $pb;
                Ok(match value {
                    $($(Pb::$empty(_) => Self::$empty,)+)?
                    $($(Pb::$value(value) => {
                        Self::$value(Field::decode(value, (stringify!($checked), stringify!($value)))?)
                    })+)?
                    $($(Pb::$pb_one(value) => {
                        Self::$one { $one_field: Field::decode(value, (stringify!($checked), stringify!($pb_one)))? }
                    })+)?
                    $($(Pb::$variant(message) => Self::$variant {
                        $($same: Field::decode(
                            message.$same,
                            (stringify!($message), stringify!($same)),
                        )?,)*
                        $($($field: Field::decode(
                            message.$pb_field,
                            (stringify!($message), stringify!($pb_field)),
                        )?,)+)?
                    },)+)?
                })
            }
        }

        message_fields!($checked = $pb);
    )+};
}

/// Implements the conversions of messages that contain only a oneof.
macro_rules! oneof_messages {
    ($($checked:ident = $module:ident::$message:ident { $field:ident })+) => {$(
        impl From<&$checked> for $module::$message {
            fn from(value: &$checked) -> Self {
                Self { $field: value.encode() }
            }
        }

        impl TryFrom<$module::$message> for $checked {
            type Error = WireError;

            fn try_from(message: $module::$message) -> Result<Self, WireError> {
                Field::decode(message.$field, (stringify!($message), stringify!($field)))
            }
        }

        message_fields!($checked = $module::$message);
    )+};
}

/// Implements `Field` for maps, which are encoded as lists of key-value messages.
macro_rules! maps {
    ($($key_type:ty => $value_type:ty = pb::$message:ident { $key:ident, $value:ident })+) => {$(
        impl Field<Vec<pb::$message>> for BTreeMap<$key_type, $value_type> {
            fn encode(&self) -> Vec<pb::$message> {
                let message = |(key, value): (&$key_type, &$value_type)| pb::$message {
                    $key: key.encode(),
                    $value: value.encode(),
                };
                self.iter().map(message).collect()
            }

            fn decode(messages: Vec<pb::$message>, _: At) -> Result<Self, WireError> {
                const MESSAGE: &str = stringify!($message);
                let entry = |message: pb::$message| {
                    let key = Field::decode(message.$key, (MESSAGE, stringify!($key)))?;
                    Ok((key, Field::decode(message.$value, (MESSAGE, stringify!($value)))?))
                };
                messages.into_iter().map(entry).collect()
            }
        }
    )+};
}
