//! Decides which letters a search treats as equal. The rules depend on neither the system's nor the database's locale.

use std::sync::LazyLock;

/// No character after this one is [irregular](is_irregular).
const LAST_IRREGULAR: char = '\u{212b}';

/// Returns the upper-case form, unless that has several characters, like `SS` for `ß`.
fn upper(character: char) -> char {
    let mut forms = character.to_uppercase();
    forms.next().filter(|_| forms.next().is_none()).unwrap_or(character)
}

/// Lower case alone would keep `σ` apart from `ς`, and `i` from the Turkish `ı`, although they share a capital.
fn fold(character: char) -> char {
    upper(character).to_lowercase().next().unwrap_or(character)
}

/// Returns the same string for all texts that differ only in case.
pub fn folded(text: &str) -> String {
    text.chars().map(fold).collect()
}

/// Whether a character is a third form of its letter, such as `ς` or `İ`.
pub fn is_irregular(character: char) -> bool {
    character != fold(character) && character != upper(fold(character))
}

/// Returns every character that differs from this one only in case, including itself.
pub fn forms(character: char) -> Vec<char> {
    static IRREGULAR: LazyLock<Vec<(char, char)>> = LazyLock::new(|| {
        ('\0'..=LAST_IRREGULAR).filter(|form| is_irregular(*form)).map(|form| (fold(form), form)).collect()
    });
    let lower = fold(character);
    let irregular = IRREGULAR.iter().filter(|(letter, _)| *letter == lower).map(|(_, form)| *form);
    let mut forms: Vec<char> = [lower, upper(lower)].into_iter().chain(irregular).collect();
    forms.dedup();
    forms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_character_is_one_of_its_forms() {
        assert_eq!(('\0'..=char::MAX).find(|character| !forms(*character).contains(character)), None);
    }

    #[test]
    fn texts_that_differ_in_case_are_folded_alike() {
        for (one, other) in [("Иван", "иВАН"), ("ΟΔΟΣ", "οδος"), ("İzmir", "IZMIR"), ("Işık", "IŞIK"), ("ẞ", "ß")]
        {
            assert_eq!(folded(one), folded(other));
        }
        assert_ne!(folded("Özil"), folded("Ozil"));
    }
}
