"""Show samples and results: pictures, pages and tables."""
