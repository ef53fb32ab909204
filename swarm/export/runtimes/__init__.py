"""Exports for llama.cpp and Ollama, and the comparison of their answers with ours."""
