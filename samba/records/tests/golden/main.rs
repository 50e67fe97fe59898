//! Tests of the record types and of images, with records of a real smbd (`testdata/`).

mod capture;
mod contradictions;
mod fields;
mod placing;
mod records;
mod situation;
mod stale_entries;
