//! The model's rules for copies of a queue, written from `docs/operate/export.md`, and for a clock that was wrong.

use std::collections::BTreeMap;

use super::{Letter, Model};

impl Model {
    /// A move or an import ends all leases, without counting them as failures or expiries.
    pub fn drop_leases(&mut self) {
        self.lanes.values_mut().for_each(|lane| (lane.lease, lane.removed_in_flight) = (None, Vec::new()));
    }

    /// Adopts the order of the stored dead letters. They are listed by time, so a clock that goes back changes their order.
    pub fn order_letters_like(&mut self, stored: &BTreeMap<(usize, usize), Vec<Letter>>) {
        for (key, letters) in &mut self.letters {
            let mut rest = std::mem::take(letters);
            for letter in stored.get(key).into_iter().flatten() {
                letters.extend(rest.iter().position(|other| other == letter).map(|nth| rest.remove(nth)));
            }
            letters.append(&mut rest);
        }
    }
}
