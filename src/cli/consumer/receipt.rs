//! Receipts: the ids that an ack needs to identify a delivered message, encoded as one shell argument.

use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;
use serde::Deserialize;

use crate::cli::client::escaped;
use crate::ids::QUEUE_MODE_GROUP;

#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Receipt {
    pub partition_id: String,
    pub lease_id: String,
    pub consumer_group: String,
    pub transaction_id: String,
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let group = if self.consumer_group == QUEUE_MODE_GROUP { "" } else { &self.consumer_group };
        let parts: [&str; 4] = [&self.partition_id, &self.lease_id, group, &self.transaction_id];
        f.write_str(&parts.map(escaped).join("/"))
    }
}

impl FromStr for Receipt {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Receipt, &'static str> {
        let parts = text
            .trim()
            .split('/')
            .enumerate()
            .map(|(nth, part)| if nth == 2 && part.is_empty() { QUEUE_MODE_GROUP } else { part });
        let parts = parts.filter(|part| !part.is_empty());
        let parts: Vec<String> = parts.map(|part| percent_decode_str(part).decode_utf8_lossy().into_owned()).collect();
        let [partition_id, lease_id, consumer_group, transaction_id] =
            parts.try_into().map_err(|_| "expected a receipt, as printed by regent pop")?;
        Ok(Receipt { partition_id, lease_id, consumer_group, transaction_id })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receipt_is_one_shell_word_and_keeps_every_name() {
        let [partition_id, lease_id, consumer_group, transaction_id] = ["p", "l", "-a b/ü", "%2F'$x"].map(String::from);
        let receipt = Receipt { partition_id, lease_id, consumer_group, transaction_id };
        assert_eq!(receipt.to_string(), "p/l/-a%20b%2F%C3%BC/%252F%27%24x");
        assert_eq!(format!("{receipt}\r").parse(), Ok(receipt));
        assert!(["order-1", "p/l/g/", "p/l/g/t/x"].iter().all(|text| text.parse::<Receipt>().is_err()));
    }
}
