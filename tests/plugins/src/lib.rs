//! An empty library. The plug-ins are this crate's examples.
