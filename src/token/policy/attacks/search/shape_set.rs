//! A bit set of `KeyAttributeSet` indices. The attack search uses it to record the attribute sets with which the attacker
//! holds handles to a key.
//!
//! Part of a test (`#[cfg(test)]`).

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ShapeSet(Vec<u64>);

impl ShapeSet {
    /// Inserts an index. Returns false if it was already present.
    pub(super) fn insert(&mut self, index: usize) -> bool {
        let (word, bit) = (index / 64, 1 << (index % 64));
        if self.0.len() <= word {
            self.0.resize(word + 1, 0);
        }
        let new = self.0[word] & bit == 0;
        self.0[word] |= bit;
        new
    }

    pub(crate) fn union_with(&mut self, other: &ShapeSet) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        self.0.iter_mut().zip(&other.0).for_each(|(one, other)| *one |= other);
    }

    /// Returns the smallest index that is in both sets.
    pub(crate) fn first_common(&self, other: &ShapeSet) -> Option<usize> {
        let word = self.0.iter().zip(&other.0).position(|(one, other)| one & other != 0)?;
        Some(64 * word + (self.0[word] & other.0[word]).trailing_zeros() as usize)
    }

    /// Returns the indices that are not in `other`.
    pub(crate) fn difference(&self, other: &ShapeSet) -> ShapeSet {
        let others = other.0.iter().copied().chain(std::iter::repeat(0));
        ShapeSet(self.0.iter().zip(others).map(|(one, other)| one & !other).collect())
    }

    pub(crate) fn is_subset(&self, other: &ShapeSet) -> bool {
        let others = other.0.iter().copied().chain(std::iter::repeat(0));
        self.0.iter().zip(others).all(|(one, other)| one & !other == 0)
    }

    pub(super) fn contains(&self, index: usize) -> bool {
        self.0.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        let words = self.0.iter().enumerate().filter(|(_, word)| **word != 0);
        words.flat_map(|(index, word)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| 64 * index + bit)
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }
}

impl FromIterator<usize> for ShapeSet {
    fn from_iter<T: IntoIterator<Item = usize>>(indices: T) -> ShapeSet {
        let mut all = ShapeSet::default();
        for index in indices {
            all.insert(index);
        }
        all
    }
}
