"""Files that are not plain text: spreadsheets, Word documents, PDFs and notebooks."""
