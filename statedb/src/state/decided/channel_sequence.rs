//! Detects requests on an open that come too late, because the client has moved on to another channel
//! (MS-SMB2 3.3.5.2.10).
//!
//! When a client loses a channel, it retries its outstanding requests on another channel, with the next
//! channel sequence. A late request from the lost channel must not be processed, because it could undo later
//! requests.
//!
//! Channel sequences are not part of the replicated state. An SMB server keeps a [`ChannelSequence`] beside
//! each open, and counts the requests in flight on its node. After a failover no request is in flight,
//! because the earlier node is fenced. So an open that is reclaimed on another node starts with the channel
//! sequence of the reconnect.

/// `Open.ChannelSequence`, with the numbers of requests in flight for the current sequence and for earlier
/// sequences. Needed only for SMB 3.x, and only for requests that name an open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelSequence {
    newest: u16,
    /// How often the sequence has changed. Unlike the 16-bit sequence, this counter does not wrap around.
    generation: u64,
    outstanding: u64,
    outstanding_before: u64,
}

/// A request in flight. Pass it to [`ChannelSequence::end`] when it completes.
#[derive(Debug)]
#[must_use = "without `end`, replays are refused for ever"]
pub struct CountedRequest {
    generation: u64,
}

/// The request has an outdated channel sequence; or it is a replay, and the original may still be in
/// progress. A WRITE, SET_INFO or IOCTL fails with STATUS_FILE_NOT_AVAILABLE. Any other request is processed
/// anyway, and not counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("channel sequence {sequence:#06x} is older than {newest:#06x}")]
pub struct OutdatedRequest {
    /// The channel sequence of the request.
    pub sequence: u16,
    /// The newest channel sequence of the open.
    pub newest: u16,
}

impl ChannelSequence {
    /// The initial value for an open whose CREATE or reconnect has this channel sequence.
    #[must_use]
    pub fn new(sequence: u16) -> Self {
        Self { newest: sequence, generation: 0, outstanding: 0, outstanding_before: 0 }
    }

    /// Counts a request that has arrived. `is_replay` is SMB2_FLAGS_REPLAY_OPERATION.
    ///
    /// # Errors
    ///
    /// [`OutdatedRequest`] if the sequence is outdated, or a replay overtakes requests of an earlier channel.
    pub fn begin(&mut self, sequence: u16, is_replay: bool) -> Result<CountedRequest, OutdatedRequest> {
        /// Half of the 16-bit range. A sequence that is further ahead counts as older.
        const AHEAD_MAX: u16 = 0x7FFF;
        let outdated = OutdatedRequest { sequence, newest: self.newest };
        match sequence.wrapping_sub(self.newest) {
            0 => {}
            1..=AHEAD_MAX => {
                self.newest = sequence;
                self.generation += 1;
                self.outstanding_before += self.outstanding;
                self.outstanding = 0;
            }
            _ => return Err(outdated),
        }
        // Refuse a replay while the original may be in flight: running it twice could undo later requests.
        if is_replay && self.outstanding_before > 0 {
            return Err(OutdatedRequest { newest: self.newest, ..outdated });
        }
        self.outstanding += 1;
        Ok(CountedRequest { generation: self.generation })
    }

    /// Ends a completed request (MS-SMB2 3.3.4.1).
    pub fn end(&mut self, request: CountedRequest) {
        let count = if request.generation == self.generation {
            &mut self.outstanding
        } else {
            &mut self.outstanding_before
        };
        *count = count.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// row 7.channel-sequence: the series of smbtorture's replay.channel-sequence, with and without the
    /// replay flag.
    #[test]
    fn a_number_more_than_half_the_range_ahead_is_outdated() {
        for is_replay in [false, true] {
            let mut open = ChannelSequence::new(0);
            for (sequence, expected) in [
                (0, true),
                (0x8000, false),
                (0x8001, false),
                (0xFFFE, false),
                (0xFFFF, false),
                (0x7FFF, true),
                (0x7FFE, false),
                (0, false),
                (0x1234, false),
                (0x8000, true),
                (0xFFFF, true),
                (0, true),
                (1, true),
                (0, false),
                (1, true),
                (0xFFFF, false),
            ] {
                let counted = open.begin(sequence, is_replay);
                assert_eq!(counted.is_ok(), expected, "{sequence:#06x} {is_replay}");
                if let Ok(request) = counted {
                    open.end(request);
                }
            }
        }
    }

    /// row 7.channel-sequence: a replay, and requests in progress.
    #[test]
    fn a_replay_is_refused_while_earlier_requests_are_in_progress() {
        let mut open = ChannelSequence::new(5);
        let lost = open.begin(5, false).unwrap();
        // The replay announces the new channel sequence, although it comes too early.
        assert_eq!(open.begin(6, true).unwrap_err(), OutdatedRequest { sequence: 6, newest: 6 });
        assert_eq!(open.begin(5, false).unwrap_err(), OutdatedRequest { sequence: 5, newest: 6 });
        // A request that repeats nothing need not wait.
        let other = open.begin(6, false).unwrap();
        assert!(open.begin(6, true).is_err());
        open.end(lost);
        let replay = open.begin(6, true).unwrap();
        open.end(other);
        open.end(replay);
        assert_eq!(open, ChannelSequence { generation: 1, ..ChannelSequence::new(6) });
    }

    /// row 7.channel-sequence: the 16 bits wrap around.
    #[test]
    fn a_request_is_still_counted_after_the_number_has_wrapped() {
        let mut open = ChannelSequence::new(0);
        let patient = open.begin(0, false).unwrap();
        for sequence in [0x7FFF, 0xFFFE, 0] {
            let request = open.begin(sequence, false).unwrap();
            open.end(request);
        }
        let request = open.begin(0, false).unwrap();
        assert!(open.begin(0, true).is_err(), "the first one is still under way");
        open.end(patient);
        let replay = open.begin(0, true).unwrap();
        open.end(request);
        open.end(replay);
    }

    #[test]
    fn outdated_requests_say_why() {
        let outdated = ChannelSequence::new(0x10).begin(0xF, false).unwrap_err();
        assert_eq!(outdated.to_string(), "channel sequence 0x000f is older than 0x0010");
    }
}
