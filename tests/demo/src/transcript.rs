//! Prints the demo's output, and renders the same text as an animated SVG.
//!
//! The SVG is animated by CSS alone, because browsers do not run scripts in images. If a viewer does not
//! support the animation, the SVG shows the whole text.

#![expect(clippy::print_stdout, reason = "the demo writes to the terminal")]

use std::time::Duration;

use statedb::DurableFileId;

use super::{DemoResult, FailoverDemo, ReclaimedFile};
use harness::cluster::node_id;

/// How long the SVG animation pauses between sections, to give the viewer time to read. The steps of a
/// failover are instead played at their measured speed.
const READING_PAUSE: Duration = Duration::from_millis(1500);

/// How long the recording shows the whole text before it repeats.
const FINAL_PAUSE: Duration = Duration::from_secs(10);

/// This constant and the following ones give the dimensions of the SVG, in pixels. In common monospace fonts,
/// the width of a character is 0.6 times the font size.
const FONT_SIZE: usize = 15;
const COLUMN_WIDTH: usize = 9;
const LINE_HEIGHT: usize = 21;
const MARGIN: usize = 24;

const PLAIN: &str = "#e6e7e9";
const RED: &str = "#ff8a7d";
const GREEN: &str = "#62c898";

/// Prints lines, and records them for [`Transcript::svg`].
#[derive(Debug, Default)]
pub struct Transcript {
    lines: Vec<Line>,
    /// The time at which the next line will appear, counted from the start of the SVG animation.
    now: Duration,
}

#[derive(Debug)]
struct Line {
    text: String,
    colour: &'static str,
    shown_at: Duration,
}

impl Transcript {
    /// Starts the recording with a shell prompt and `command`. This line appears only in the SVG, not on the
    /// terminal.
    pub fn of_command(command: &str) -> Self {
        let prompt = Line { text: format!("$ {command}"), colour: GREEN, shown_at: Duration::ZERO };
        Self { lines: vec![prompt], now: READING_PAUSE / 2 }
    }

    /// Prints text, and a line break.
    pub fn say(&mut self, text: &str) {
        self.say_in(PLAIN, text);
    }

    fn say_in(&mut self, colour: &'static str, text: &str) {
        println!("{text}");
        let lines = text.split('\n').map(|text| Line { text: text.to_owned(), colour, shown_at: self.now });
        self.lines.extend(lines);
    }

    /// Prints the client's open files.
    pub fn open_files(&mut self, demo: &FailoverDemo) {
        let node = node_id(demo.serving());
        self.now += READING_PAUSE;
        self.say(&format!("Node {node} is the Raft leader. A client opens its files there:\n"));
        for (path, description) in demo.files() {
            self.say(&format!("    {path:<12} {description}"));
        }
        self.now += 2 * READING_PAUSE;
    }

    /// Prints the steps of a failover, and what happened to each handle.
    pub fn failover(&mut self, result: &DemoResult) {
        let victim = node_id(result.victim);
        let survivor = node_id(result.survivor);
        self.say_in(RED, &format!("\nSIGKILL to node {victim}: its SMB server and its sidecar."));
        self.say(&format!("The client reconnects to node {survivor}:\n"));
        let killed = self.now;
        for &(phase, after) in &result.phases {
            self.now = killed + after;
            self.say(&format!("    {:>7.1} ms  {phase}", after.as_secs_f64() * 1000.0));
        }
        self.now += READING_PAUSE;
        self.handles(&result.files, "their node");
    }

    /// Prints what happened to each handle, and how many of them `survived` something, such as "their node".
    pub(super) fn handles(&mut self, files: &[ReclaimedFile], survived: &str) {
        self.say("");
        for file in files {
            let path = &file.path;
            let id = DurableFileId(file.id);
            match &file.difference {
                None => self.say(&format!("    {path:<12} the same handle {id}, with the same state")),
                Some(what) => self.say_in(RED, &format!("    {path:<12} LOST: {what}")),
            }
        }
        let kept = files.iter().filter(|file| file.difference.is_none()).count();
        let colour = if kept == files.len() { GREEN } else { RED };
        self.say_in(colour, &format!("\n{kept} of {} handles survived {survived}.", files.len()));
    }

    /// The recording, as an SVG document that plays in a loop.
    pub fn svg(&self) -> String {
        let columns = self.lines.iter().map(|line| line.text.chars().count()).max().unwrap_or(0);
        let width = columns * COLUMN_WIDTH + 2 * MARGIN;
        let height = self.lines.len() * LINE_HEIGHT + 2 * MARGIN;
        let seconds = (self.now + FINAL_PAUSE).as_secs_f64();
        let mut keyframes = String::new();
        let mut texts = String::new();
        for (row, Line { text, colour, shown_at }) in self.lines.iter().enumerate() {
            if text.is_empty() {
                continue;
            }
            let percent = 100.0 * shown_at.as_secs_f64() / seconds;
            keyframes += &format!("@keyframes l{row}{{0%{{opacity:0}}{percent:.2}%,100%{{opacity:1}}}}\n");
            let y = MARGIN + FONT_SIZE + row * LINE_HEIGHT;
            let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            texts += &format!(
                "<text x=\"{MARGIN}\" y=\"{y}\" fill=\"{colour}\" style=\"animation-name:l{row}\" \
                 xml:space=\"preserve\">{text}</text>\n"
            );
        }
        format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">
<title>The demo of Holdfast</title>
<style>
text{{font:{FONT_SIZE}px ui-monospace,Menlo,Consolas,monospace;white-space:pre;animation:{seconds:.2}s step-end infinite}}
@media (prefers-reduced-motion){{text{{animation-name:none!important}}}}
{keyframes}</style>
<rect width="100%" height="100%" rx="8" fill="#1b1d20"/>
{texts}</svg>
"##
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_svg_escapes_text_and_shows_each_step_at_its_measured_time() {
        let lost = ReclaimedFile { path: "a<b>&c".to_owned(), id: 1, difference: Some("gone".to_owned()) };
        let phases = vec![("first", Duration::from_millis(250)), ("second", Duration::from_millis(1000))];
        let mut transcript = Transcript::default();
        transcript.failover(&DemoResult { victim: 0, survivor: 1, phases, files: vec![lost] });
        let svg = transcript.svg();

        assert!(svg.contains("a&lt;b&gt;&amp;c"), "{svg}");
        // The animation lasts 12.5 s: 1 s until the last step, plus `READING_PAUSE` and `FINAL_PAUSE`. The
        // two steps of the failover are in rows 4 and 5, and appear after 2% and 8% of the 12.5 s.
        assert!(svg.contains("animation:12.50s"), "{svg}");
        assert!(svg.contains("@keyframes l4{0%{opacity:0}2.00%,"), "{svg}");
        assert!(svg.contains("@keyframes l5{0%{opacity:0}8.00%,"), "{svg}");
    }
}
