//! The results as a table and as JSON.

use comfy_table::{Table, presets::ASCII_MARKDOWN};
use serde_json::{Value, json};

use super::{
    Matrix,
    cell::{Cell, Column, TestOutcome},
};
use crate::proxy::Event;

/// Builds a table with a row for each test and a column for each mode. If a test passed without going through
/// the intended failover, its outcome is shown in parentheses.
pub fn table(matrix: &Matrix) -> Table {
    let columns = distinct(matrix.cells.iter().map(|cell| cell.column));
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    let heads = columns.iter().map(Column::to_string);
    table.set_header(std::iter::once("test".to_owned()).chain(heads));
    for test in distinct(matrix.cells.iter().map(|cell| cell.test.as_str())) {
        let entry = |column: &Column| {
            let cell = matrix.cells.iter().find(|cell| cell.test == test && cell.column == *column);
            cell.map(in_short).unwrap_or_default()
        };
        table.add_row(std::iter::once(test.to_owned()).chain(columns.iter().map(entry)));
    }
    table
}

/// Summarises a cell in one line: its outcome, its duration and the nodes that it used.
pub fn in_short(cell: &Cell) -> String {
    let is_idle = cell.outcome == TestOutcome::Pass && !cell.proves();
    let word = if is_idle { format!("({})", cell.outcome) } else { cell.outcome.to_string() };
    format!("{word} {:.1} s [{}]", cell.took.as_secs_f64(), cell.path)
}

/// All results as JSON.
pub fn document(matrix: &Matrix) -> Value {
    let cells = matrix.cells.iter().map(|cell| {
        json!({
            "test": cell.test,
            "column": cell.column.to_string(),
            "outcome": cell.outcome.to_string(),
            "failed_over": cell.path.shows(cell.column.mode),
            "returns": cell.path.returns(),
            "seconds": cell.took.as_secs_f64(),
            "path": cell.path.0.iter().map(Event::to_string).collect::<Vec<_>>(),
            "reason": cell.reason,
        })
    });
    let promises = matrix.promises.iter().map(|promise| {
        json!({ "promise": promise.text, "held": promise.held(), "seen": promise.seen, "broken": promise.broken })
    });
    json!({
        "smbd": matrix.smbd,
        "cells": cells.collect::<Vec<_>>(),
        "promises": promises.collect::<Vec<_>>(),
    })
}

/// Removes duplicates from `values`, keeping the first occurrence of each value.
fn distinct<T: PartialEq>(values: impl Iterator<Item = T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for value in values {
        if !distinct.contains(&value) {
            distinct.push(value);
        }
    }
    distinct
}
