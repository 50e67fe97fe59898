//! Tests of the `.proto` files and of the stored messages.

mod documentation;
mod golden_files;
