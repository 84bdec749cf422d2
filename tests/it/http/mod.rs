//! What every request passes, whoever sends it.

mod bad_input;
mod clients;
mod compressed;
mod direct;
mod health;
mod hostile;
mod probes;
mod protocol_pages;
mod safeguards;
mod spellings;
mod traces_exported;
mod web_pages;
