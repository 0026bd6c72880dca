"""Random admission policies and webhooks, and the requests that they intercept."""
