"""`mirror`: copy the curves of runs into TensorBoard, Weights & Biases or MLflow during training."""
