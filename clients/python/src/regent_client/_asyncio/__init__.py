"""The I/O of `AsyncRegent`: aiohttp and tasks."""
