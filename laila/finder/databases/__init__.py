"""Gets into database servers, reads the rows that have changed, and undoes them."""
