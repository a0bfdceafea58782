//! Additions to tokio that several crates need: a [fair queue](fair_queue) for work, a [grid] for timers, and
//! [`delegate_write!`] for wrappers of streams.

pub mod fair_queue;
pub mod grid;

/// Implements methods of `AsyncWrite` by calling the same methods of a field.
///
/// `delegate_write!(stream)` implements all of them. A wrapper that has methods of its own lists the others:
/// `delegate_write!(stream: poll_flush, poll_shutdown)`. If it has its own `poll_write`, it must not list
/// `poll_write_vectored`, which would bypass it.
#[macro_export]
macro_rules! delegate_write {
    ($field:ident) => {
        $crate::delegate_write!($field: poll_write, poll_write_vectored, is_write_vectored, poll_flush, poll_shutdown);
    };
    ($field:ident: $($method:ident),+) => {
        $($crate::delegate_write!(@method $field $method);)+
    };
    (@method $field:ident is_write_vectored) => {
        fn is_write_vectored(&self) -> bool {
            self.$field.is_write_vectored()
        }
    };
    (@method $field:ident poll_write) => {
        $crate::delegate_write!(@poll $field poll_write(bytes: &[u8]) -> usize);
    };
    (@method $field:ident poll_write_vectored) => {
        $crate::delegate_write!(@poll $field poll_write_vectored(slices: &[::std::io::IoSlice<'_>]) -> usize);
    };
    (@method $field:ident $flush_or_shutdown:ident) => {
        $crate::delegate_write!(@poll $field $flush_or_shutdown() -> ());
    };
    (@poll $field:ident $method:ident($($argument:ident: $type:ty)?) -> $output:ty) => {
        fn $method(
            mut self: ::std::pin::Pin<&mut Self>,
            cx: &mut ::std::task::Context<'_>,
            $($argument: $type)?
        ) -> ::std::task::Poll<::std::io::Result<$output>> {
            ::std::pin::Pin::new(&mut self.$field).$method(cx, $($argument)?)
        }
    };
}
