//! Suggestions for misspelled commands and flags.

use strsim::levenshtein;

/// The maximum edit distance between a word and a suggestion.
const NEAR: usize = 2;

/// Returns whether `name` is a plausible correction of `word`: it is at most `NEAR` edits away, or
/// begins with `word`. Case is ignored.
pub fn is_near(word: &str, name: &str) -> bool {
    let word = word.to_lowercase();
    let name = name.to_lowercase();
    levenshtein(&word, &name) <= NEAR || name.starts_with(&word)
}

/// Returns the most likely correction of `word` among `names`, if any name is similar enough.
pub fn nearest<'n>(word: &str, names: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    let is_similar = |name: &&str| is_near(word, name) && !is_another_word(word, name);
    names.into_iter().filter(is_similar).min_by_key(|name| levenshtein(word, name))
}

/// Returns whether `name` lacks at least half of the letters of `word`. Two edits can turn a short
/// word into an unrelated word, such as `port` into `cors`.
fn is_another_word(word: &str, name: &str) -> bool {
    let lacking = word.to_lowercase().chars().filter(|letter| !name.contains(*letter)).count();
    2 * lacking >= word.chars().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_near_to_its_misspellings_and_prefixes() {
        assert!(is_near("snapshto", "snapshot"));
        assert!(is_near("LEA", "lease"));
        assert!(!is_near("nosuch", "version"));
    }

    #[test]
    fn a_short_word_is_not_corrected_to_an_unrelated_name() {
        let found = ["port", "nmae", "core", "na"].map(|word| nearest(word, ["cors", "name"]));
        assert_eq!(found, [None, Some("name"), Some("cors"), Some("name")]);
    }
}
