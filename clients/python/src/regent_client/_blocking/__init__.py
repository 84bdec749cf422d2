"""The I/O of `Regent`: blocking sockets and threads, which gevent can patch. It uses no event loop."""
