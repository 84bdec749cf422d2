//! The header, trailer and checksum of an export file.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) const FORMAT: &str = "regent-export";
/// The latest version of the export format. The broker can also import all earlier versions.
pub(super) const VERSION: u64 = 2;
/// In this version, the keys of stream state contain partition ids instead of a placeholder.
pub(super) const FIRST_VERSION: u64 = 1;
/// The value of the `type` field in an export line that holds a message.
pub const MESSAGE: &str = "message";
pub(super) const HASHES: &str = "hashes";
/// The `type` of a line without data, with which releases 0.6 and 0.7 kept earlier releases from importing a file.
pub(super) const REQUIREMENT: &str = "requiresRegent0.6";
/// Like [`REQUIREMENT`], in files of release 0.7.
pub(super) const PAUSE_REQUIREMENT: &str = "requiresRegent0.7";
/// The error message for a file that does not begin with a header.
pub const FOREIGN: &str = "line 1: the input was not written by regent export, or was reformatted. To load plain JSON or CSV into a queue, use regent push";

/// The number of records of each type.
pub type Counts = BTreeMap<String, u64>;

/// The first line of an export file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename = "header", rename_all = "camelCase")]
pub(super) struct Header {
    pub format: String,
    pub version: u64,
    pub id: Uuid,
    pub exported_at: String,
    pub broker_version: String,
    pub tenant: Uuid,
    /// `None` if the file holds a whole tenant.
    pub queue: Option<String>,
    pub decrypted: bool,
    /// A fixed text encrypted with the exporting broker's key, so that an importer can check that it has the same key.
    pub key_check: Option<String>,
}

impl Header {
    pub fn parse(line: &str) -> Result<Header, String> {
        let fields: Value = serde_json::from_str(line).unwrap_or_default();
        if fields["format"] != FORMAT {
            return Err(FOREIGN.to_owned());
        }
        if let Some(version) = fields["version"].as_u64().filter(|version| *version > VERSION) {
            return Err(format!(
                "line 1: the file has format version {version}, but this broker reads only versions up to {VERSION}; upgrade the broker"
            ));
        }
        serde_json::from_value(fields).map_err(|error| format!("line 1: the header is invalid: {error}"))
    }
}

/// The last line of an export file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub enum Trailer {
    /// The export is complete.
    End {
        /// The number of records of each type between the header and this line.
        counts: Counts,
        /// The checksum of all earlier lines, in hexadecimal.
        checksum: String,
    },
    /// The export has failed.
    Error {
        error: String,
        /// Whether another attempt may succeed.
        transient: bool,
    },
}

/// Adds one line, without its newline, to the running checksum of an export. The checksum starts at 0.
pub fn extend_checksum(checksum: u64, line: &[u8]) -> u64 {
    xxh3_64_with_seed(line, checksum)
}
