//! Human-readable formatting of error chains.

use std::error::Error;
use std::fmt;

/// Formats an error and its causes, the outermost first.
pub fn chain(error: &dyn Error) -> impl fmt::Display {
    fmt::from_fn(move |f| {
        let mut last = error.to_string();
        f.write_str(&last)?;
        let mut source = error.source();
        while let Some(cause) = source {
            let text = cause.to_string();
            // Skip a cause whose text is already at the end of the previous message.
            if !last.ends_with(&text) {
                write!(f, ": {text}")?;
                last = text;
            }
            source = cause.source();
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_said_once() {
        let error = anyhow::anyhow!("refused").context("refused").context("connect: refused").context("no");
        assert_eq!(chain(error.as_ref()).to_string(), "no: connect: refused");
    }
}
