//! Conversions between the protobuf types in `pb` and the validated types of `statedb`. Most are generated
//! from tables by the macros in `field`.

#[macro_use]
mod field;

mod command;
mod enumerations;
mod event;
mod handles;
mod open;
mod outcome;
mod placement;
mod record;
mod request;

#[cfg(test)]
mod tests;

use prost::Message;

use crate::WireError;

pub use enumerations::{close_reason, remediation_step};
pub use handles::final_response;

/// Decodes a stored message.
///
/// # Errors
///
/// If the bytes cannot be decoded as this message, or if they contain fields that this release does not know.
pub fn decode_stored<M: Message + Default>(message: &'static str, bytes: &[u8]) -> Result<M, WireError> {
    let decoded = M::decode(bytes).map_err(|error| WireError::undecodable(message, &error))?;
    // Protobuf decoding silently skips unknown fields, and a replica that ignored them would diverge from the
    // other replicas. If a field was skipped, `decoded` would encode to fewer bytes than the input has, so
    // compare the two lengths.
    if decoded.encoded_len() != bytes.len() {
        let newer = "has fields that this release does not know; was it written by a newer one?";
        return Err(WireError::invalid(message, "*", newer));
    }
    Ok(decoded)
}

/// Decodes stored bytes as the protobuf message `M`, and converts the message to the validated type `T`.
///
/// # Errors
///
/// Fails if `bytes` cannot be decoded as an `M`, or contains fields that this release does not know. Also
/// fails if the decoded message is not a valid `T`.
pub fn decode<M, T>(message: &'static str, bytes: &[u8]) -> Result<T, WireError>
where
    M: Message + Default,
    T: TryFrom<M, Error = WireError>,
{
    T::try_from(decode_stored::<M>(message, bytes)?)
}

/// The value of a required field.
///
/// # Errors
///
/// If the field is missing.
pub fn required<T>(message: &'static str, field: &'static str, value: Option<T>) -> Result<T, WireError> {
    value.ok_or_else(|| WireError::missing(message, field))
}
