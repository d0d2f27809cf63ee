"""A model of torch as decent sees it: the flat parameter vector, buffers, adapters and files."""
