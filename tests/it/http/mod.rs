//! What every request passes, whoever sends it.

mod bad_input;
mod clients;
mod compressed;
mod health;
mod hostile;
mod probes;
mod protocol_pages;
mod routing;
mod safeguards;
mod spellings;
mod traces_exported;
mod web_pages;
