//! The arguments of a script's command: `key=value` pairs, and words.

use std::collections::VecDeque;
use std::fmt::Display;

use goldenscript::ArgumentConsumer;
use statedb::{AccessMask, DurableFileId, Millis, NodeId};

use super::Result;

/// The arguments of a command that have not been consumed yet. Any that are left at the end cause an error.
pub(crate) struct Arguments<'a> {
    pairs: ArgumentConsumer<'a>,
    words: VecDeque<&'a str>,
}

impl<'a> Arguments<'a> {
    pub(crate) fn new(command: &'a goldenscript::Command) -> Self {
        let mut pairs = command.consume_args();
        let words = std::iter::from_fn(|| pairs.next_pos()).collect();
        Self { pairs, words }
    }

    /// Removes and returns the next word. `what` describes the word in the error message if there is none.
    pub(crate) fn next_word(&mut self, what: &str) -> Result<&'a str> {
        self.words.pop_front().ok_or_else(|| format!("{what} is missing").into())
    }

    /// Removes this word, and returns whether it was there.
    pub(crate) fn has(&mut self, word: &str) -> bool {
        let position = self.words.iter().position(|candidate| *candidate == word);
        position.and_then(|position| self.words.remove(position)).is_some()
    }

    pub(crate) fn take<T>(&mut self, key: &str, parse: impl FnOnce(&str) -> Result<T>) -> Result<Option<T>> {
        self.pairs.take_key(key).map(parse).transpose()
    }

    pub(crate) fn required<T>(&mut self, key: &str, parse: impl FnOnce(&str) -> Result<T>) -> Result<T> {
        self.take(key, parse)?.ok_or_else(|| format!("{key}= is missing").into())
    }

    /// Returns an error if any argument has not been consumed.
    pub(crate) fn finish(self) -> Result<()> {
        self.pairs.reject_next()?;
        match self.words.front() {
            Some(word) => Err(format!("unexpected argument {word}").into()),
            None => Ok(()),
        }
    }
}

pub(crate) fn number<T: std::str::FromStr<Err = std::num::ParseIntError>>(value: &str) -> Result<T> {
    Ok(value.parse()?)
}

pub(crate) fn text(value: &str) -> Result<String> {
    Ok(value.to_owned())
}

/// Returns the element of `choices` that is displayed as `value`.
pub(crate) fn one_of<T: Copy + Display>(choices: &[T], value: &str) -> Result<T> {
    let found = choices.iter().find(|choice| choice.to_string() == value);
    found.copied().ok_or_else(|| format!("{value} is none of the choices").into())
}

pub(crate) fn length(value: &str) -> Result<Millis> {
    if let Some(millis) = value.strip_suffix("ms") {
        return Ok(Millis(millis.parse()?));
    }
    let seconds: u64 = value.strip_suffix('s').ok_or("a time is 10s or 1500ms")?.parse()?;
    Ok(Millis(seconds * 1000))
}

pub(crate) fn node_id(value: &str) -> Result<NodeId> {
    Ok(NodeId(value.strip_prefix('n').ok_or("a node is n1")?.parse()?))
}

pub(crate) fn open_id(value: &str) -> Result<DurableFileId> {
    Ok(value.parse()?)
}

/// Pads a short name with zeros to 16 bytes. The name `zero` stands for all zeros.
pub(crate) fn bytes16(name: &str) -> [u8; 16] {
    let mut bytes = [0; 16];
    if name != "zero" {
        bytes[..name.len()].copy_from_slice(name.as_bytes());
    }
    bytes
}

/// Parses an access mask. The only known value is `stat`, which means FILE_READ_ATTRIBUTES and SYNCHRONIZE.
pub(crate) fn access(value: &str) -> Result<AccessMask> {
    match value {
        "stat" => Ok(AccessMask(AccessMask::READ_ATTRIBUTES | AccessMask::SYNCHRONIZE)),
        _ => Err(format!("there is no access {value}").into()),
    }
}
