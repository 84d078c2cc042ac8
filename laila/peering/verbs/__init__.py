"""The verbs, such as `memorize` and `remember`: their arguments, their requests, and how a pool answers them."""
