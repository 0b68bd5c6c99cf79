//! Splits objects into batches, so that the memory to process them does not depend on their number.

pub(crate) struct BatchLimit {
    pub objects: usize,
    pub bytes: usize,
}

impl BatchLimit {
    /// How many of the leading objects fit into one batch. An object above the limit is a batch of its own.
    pub(crate) fn fitting(&self, sizes: impl Iterator<Item = usize>) -> usize {
        let mut count = 0;
        let mut total = 0;
        for size in sizes.take(self.objects) {
            total += size;
            if count > 0 && total > self.bytes {
                break;
            }
            count += 1;
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_ends_at_either_limit() {
        let limit = BatchLimit { objects: 3, bytes: 10 };
        for (sizes, expected) in [
            (&[][..], 0),
            (&[1, 1, 1, 1], 3),
            (&[5, 5, 1], 2),
            (&[11, 1], 1),
            (&[1, 11], 1),
        ] {
            assert_eq!(limit.fitting(sizes.iter().copied()), expected, "{sizes:?}");
        }
    }
}
