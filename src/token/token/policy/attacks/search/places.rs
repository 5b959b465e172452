//! A bit set of shape indices, used for the shapes in which the attacker holds handles to a value.
//!
//! Part of a test (`#[cfg(test)]`).

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Places(Vec<u64>);

impl Places {
    /// Inserts an index. Returns false if it was already present.
    pub fn add(&mut self, place: usize) -> bool {
        let (word, bit) = (place / 64, 1 << (place % 64));
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        let new = self.0[word] & bit == 0;
        self.0[word] |= bit;
        new
    }

    pub fn join(&mut self, other: &Places) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        self.0.iter_mut().zip(&other.0).for_each(|(one, other)| *one |= other);
    }

    /// Returns the smallest index that is in both sets.
    pub fn meet(&self, other: &Places) -> Option<usize> {
        let word = self.0.iter().zip(&other.0).position(|(one, other)| one & other != 0)?;
        Some(64 * word + (self.0[word] & other.0[word]).trailing_zeros() as usize)
    }

    /// Returns the indices that are not in `other`.
    pub fn but(&self, other: &Places) -> Places {
        let others = other.0.iter().copied().chain(std::iter::repeat(0));
        Places(self.0.iter().zip(others).map(|(one, other)| one & !other).collect())
    }

    pub fn is_within(&self, other: &Places) -> bool {
        let others = other.0.iter().copied().chain(std::iter::repeat(0));
        self.0.iter().zip(others).all(|(one, other)| one & !other == 0)
    }

    pub fn has(&self, place: usize) -> bool {
        self.0.get(place / 64).is_some_and(|word| word >> (place % 64) & 1 == 1)
    }

    pub fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        let words = self.0.iter().enumerate().filter(|(_, word)| **word != 0);
        words.flat_map(|(place, word)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| 64 * place + bit)
        })
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }
}

impl FromIterator<usize> for Places {
    fn from_iter<T: IntoIterator<Item = usize>>(places: T) -> Places {
        let mut all = Places::default();
        for place in places {
            all.add(place);
        }
        all
    }
}
