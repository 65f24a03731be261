//! Serializes small structs as JSON arrays.
//!
//! The page holds tens of thousands of small records. If each were a JSON object, the names of the
//! fields would take more room than the values. The page's scripts destructure the arrays instead.

/// Implements `Serialize` for a struct, as an array of the listed fields in the listed order.
macro_rules! serialize_as_array {
    ($record:ty: $($field:ident),+) => {
        impl serde::Serialize for $record {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serde::Serialize::serialize(&($(&self.$field,)+), serializer)
            }
        }
    };
}

pub(super) use serialize_as_array;
