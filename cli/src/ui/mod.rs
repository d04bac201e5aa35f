//! What commands show and ask: tables, templates, progress and prompts.

pub(crate) mod backups;
pub(crate) mod bars;
pub(crate) mod batch;
pub(crate) mod changes;
pub(crate) mod download;
pub(crate) mod failure;
pub(crate) mod help;
pub(crate) mod human;
pub(crate) mod layers;
pub(crate) mod logs;
pub(crate) mod missing;
pub(crate) mod moves;
pub(crate) mod names;
pub(crate) mod output;
pub(crate) mod process;
pub(crate) mod progress;
pub(crate) mod prompt;
pub(crate) mod services;
pub(crate) mod signals;
pub(crate) mod style;
pub(crate) mod table;
pub(crate) mod tasks;
pub(crate) mod terminal;
pub(crate) mod upload;
