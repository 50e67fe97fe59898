//! Authentication with NTLMv2 by the `ntlmclient` crate.
//!
//! The NTLM tokens are sent in SESSION_SETUP without an SPNEGO wrapper. Windows and Samba both accept this.

use std::fmt::Display;

use ntlmclient::{ChallengeResponse, Flags, Message, NegotiateMessage, OsVersion, TargetInfoEntry};

use super::{error::SmbError, types::Credentials};

/// The flags of the NEGOTIATE and AUTHENTICATE messages.
const FLAGS: Flags = Flags::NEGOTIATE_UNICODE
    .union(Flags::REQUEST_TARGET)
    .union(Flags::NEGOTIATE_NTLM)
    .union(Flags::NEGOTIATE_NTLM2_KEY);

/// The first token: NEGOTIATE_MESSAGE (MS-NLMP 2.2.1.1).
pub(super) fn negotiate() -> Result<Vec<u8>, SmbError> {
    let message = NegotiateMessage {
        flags: FLAGS,
        supplied_domain: String::new(),
        supplied_workstation: String::new(),
        os_version: OsVersion::default(),
    };
    Message::Negotiate(message).to_bytes().map_err(failed)
}

/// The second token: AUTHENTICATE_MESSAGE (MS-NLMP 2.2.1.3), the answer to the server's CHALLENGE_MESSAGE.
pub(super) fn authenticate(credentials: &Credentials, challenge: &[u8]) -> Result<Vec<u8>, SmbError> {
    let challenge = match Message::try_from(challenge).map_err(failed)? {
        Message::Challenge(challenge) => challenge,
        other => return Err(failed(format!("the server sent NTLM message {}", other.message_number()))),
    };
    let credentials = ntlmclient::Credentials {
        username: credentials.user.clone(),
        password: credentials.password.clone(),
        domain: String::new(),
    };
    let target: Vec<u8> = challenge.target_information.iter().flat_map(TargetInfoEntry::to_bytes).collect();
    let time = ntlmclient::get_ntlm_time();
    let response = if credentials.username.is_empty() {
        // For an anonymous logon, the LM and NTLM challenge responses are left empty (MS-NLMP 3.2.5.1.2).
        ChallengeResponse { lm_response: Vec::new(), ntlm_response: Vec::new(), session_key: Vec::new() }
    } else {
        ntlmclient::respond_challenge_ntlm_v2(challenge.challenge, &target, time, &credentials)
    };
    response.to_message(&credentials, "", FLAGS).to_bytes().map_err(failed)
}

fn failed(error: impl Display) -> SmbError {
    SmbError::Protocol(format!("NTLM authentication failed on the client's side: {error}"))
}
